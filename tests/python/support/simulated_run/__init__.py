"""A simulated world for the launcher's machine.

`syncer` and `learner` imitate the processes, and `site`, `hosts` and `directory` stand in for the shell. `world` lets
them live through the events of `faults` while it checks the `rules`. All that comes from the launcher's `core` is real.
"""
