"""`diloco chaos`: real processes train under a seeded script of faults, and what they leave behind is checked.

`script` draws the faults. `experiment` trains the `job` twice on a `cluster`: once while `faults` carries out the
script, once undisturbed. Learners (`learner`) are forks of one process and reach the syncer over a `network`; `log`
follows the syncer's event log. What happened (`record`, `outcome`) goes to `invariants`, `report` and `picture`.
"""
