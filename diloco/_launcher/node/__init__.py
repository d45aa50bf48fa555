"""What runs on a learner's host, around the user's script."""
