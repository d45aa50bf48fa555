"""The run's directory: the state that a launch starts from, snapshots, event logs and the model."""
