"""A model of large clusters whose chips fail, which `diloco simulate table` compares with the paper's goodput table.

docs/results/lab.md explains the model. What happens in simulated time is C++ (csrc/diloco/lab), around the production
cores where learners are merged.
"""
