"""What the integrations assume of each framework: its versions, its private names, and how its versions differ.

These modules import no framework. An integration calls their check() before its first step.
"""
