"""The model in the form that its framework loads.

The syncer has only the trained tensors. At its first step, a launched learner leaves the rest in the run's directory
(`learner.py`), as a form (`form.py`) that depends on its framework (`frameworks.py`). The launcher and `diloco export`
fill that form with global weights (`_checkpoint/export/folder.py`), so no script has to be alive when a run ends.

The form's files and the changed constants are the *supplements*. A site whose directory no learner writes to gets them
through the syncer (`courier.py`, `line.py`).

The frameworks are recognised by the model's class. An integration adds what it knows with `hints.hints_of(model)`.
"""
