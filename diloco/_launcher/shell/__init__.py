"""The processes, requests and output of a launch. It observes for the core, and carries out its actions."""
