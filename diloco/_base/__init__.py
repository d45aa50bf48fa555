"""What the whole package builds on: options, errors, logging and the syncer's status. Nothing here needs torch."""
