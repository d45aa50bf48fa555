"""`diloco launch`: one script as a whole run.

`run` starts the syncer's `shards` and one `child` for each learner, lets the `supervisor` watch them on a `display`,
and saves the model. A learner's process is `island`, which is torchrun. Where it runs is a `placement`: `local`,
`slurm` or `kubernetes`. On a cluster, `run` itself is started by `__main__` inside the job.

`snapshots` are taken on the way, and `going_back` starts from one. At the end, `rescue` gets the newest weights onto a
disk, and `result` writes the model. `restarts` limits restarts, and each island's `watchdog` ends it if it hangs.

A run can span `sites`. The first one is `hosting` it, and its `admission` gives each other site an `invitation`. There,
`join` takes the place of `run`, and reaches the syncer directly or through `socks`. The supervisor's three kinds are in
`with_syncer`, `hosting` and `joined`.
"""
