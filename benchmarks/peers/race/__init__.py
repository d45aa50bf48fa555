"""The race to a fixed held-out loss over slow links. docs/results/race.md describes the method."""
