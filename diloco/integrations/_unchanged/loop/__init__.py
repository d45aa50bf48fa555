"""Joins a script's own loop over what accelerate has prepared."""
