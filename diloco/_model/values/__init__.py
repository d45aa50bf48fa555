"""The values in a learner's parameters: master weights, swapped weights and undone adoptions."""
