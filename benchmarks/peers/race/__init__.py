"""The race to a fixed held-out loss over slow links. docs/results/speed.md describes the method."""
