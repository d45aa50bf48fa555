"""What DiLoCoOptimizer needs to know about the optimizers that it wraps."""
