"""`diloco launch --trainer`: a script becomes a learner without being changed.

`hugging_face/`, `lightning/` and `loop/` each join one way to train. Their `hooks.py` imports no framework, and their
`driver.py` follows the `Plan`, which says how far the whole run has come, until the `Finale`. The `UnchangedScript`
keeps the learners' files apart.
"""
