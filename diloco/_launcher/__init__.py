"""`diloco launch`: one script as a whole run. docs/dev/architecture.md has the map, and `core.machine` is the start."""
