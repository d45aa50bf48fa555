"""What the demo, chaos and the benchmarks train and time, and how they follow an event log."""
