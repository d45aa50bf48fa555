"""The race to a fixed held-out loss over slow links. benchmarks/RESULTS-race.md describes the method."""
