"""The tools with which a user examines a machine or a finished run: `diloco doctor` and `diloco replay`."""
