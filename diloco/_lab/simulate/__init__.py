"""Models of the goodput, quorum and bandwidth of large clusters, which are compared with the tables of the papers.

`diloco simulate table` and `diloco simulate run` are its commands; docs/results/lab.md explains the models. What
happens in simulated time is C++ (csrc/diloco/lab), around the production cores where learners are merged.
"""
