"""Joins a script around the Trainer of Lightning."""
