"""The state of a learner. `context.py` assembles the parts, and other code takes only those that it uses."""
