"""The lab: goodput, quorum and bandwidth of clusters that nobody has rented yet, from models beside the papers' tables.

`diloco simulate table` and `diloco simulate run` are its commands; docs/results/lab.md explains the models. What
happens in simulated time is C++ (csrc/diloco/lab), around the production cores where learners are merged.
"""
