"""Ordinary training scripts from a seed, each as it was and as the README converts it, and the judge of their runs."""
