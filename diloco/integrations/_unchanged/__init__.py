"""`diloco launch --trainer`: a script becomes a learner without being changed.

The hooks import no framework. Those for a Trainer install its public callback, and `loop/` drives a script's own loop
around accelerate. The `UnchangedScript` keeps the learners' files apart.
"""
