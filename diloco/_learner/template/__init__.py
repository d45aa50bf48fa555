"""Describes the folder that a model's framework loads.

The syncer has only the trained tensors. At its first step, a launched learner leaves the rest in the run's directory
as an *export template* (`writer.py`), which depends on its framework (`frameworks.py`). The launcher and
`diloco export` fill it with global weights (`_checkpoint/export/`), so no script has to be alive when a run ends.

The frameworks are recognised by the model's class. An integration adds what it knows with `hints.hints_of(model)`.
"""
