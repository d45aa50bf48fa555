"""The user's model and optimizer as a learner sees them. Nothing here talks to a syncer."""
