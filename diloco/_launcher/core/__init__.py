"""What a launch decides. Nothing here uses a thread, a socket, a file or a clock."""
