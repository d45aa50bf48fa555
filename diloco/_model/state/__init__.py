"""Collects, serialises and loads a learner's optimizer state, its schedules and the script's own objects."""
