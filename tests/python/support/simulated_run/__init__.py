"""A simulated world for the launcher's machine.

`syncer` and `learner` imitate the processes, `site` stands in for the shell, and `world` lets them live through the
events of `faults` while it checks the `rules`. The machine, the judge of hangs and that of ranks are the real ones.
"""
