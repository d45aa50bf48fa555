"""`diloco launch --trainer`: a script becomes a learner without being changed.

`hugging_face/`, `lightning/` and `loop/` each join one way to train, from a `hooks.py` that imports no framework. They
share the `Plan`, which says how far the whole run has come, and the `Script`, which keeps the learners' files apart.
"""
