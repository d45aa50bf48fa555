"""What the demo, chaos and the benchmarks train and time, and how they start and follow a syncer."""
