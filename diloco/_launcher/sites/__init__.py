"""What lets a run span sites: keys, invitations, addresses and the proxy."""
