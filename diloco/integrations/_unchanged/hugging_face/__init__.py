"""Joins a script around the Trainer of Hugging Face."""
