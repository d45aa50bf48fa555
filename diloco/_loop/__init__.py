"""Divides a script's training loop among the learners of a run, for `optimizer.steps()` and for `--trainer`."""
