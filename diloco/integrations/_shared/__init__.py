"""What the integrations of several frameworks have in common."""
