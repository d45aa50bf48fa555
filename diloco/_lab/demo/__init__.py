"""`diloco demo`: real processes train a small language model, lose one learner to SIGKILL, and check themselves.

`run` checks the options. `experiment` gives the script `learner_process` to `diloco launch`, and follows it through
`watch`. It then trains the baselines (`data_parallel`, and `learner_process` alone), has `evaluate` measure the
weights, and hands the `record` to `checks`, `report` and `picture`. `plan` has the numbers of the experiment.
"""
