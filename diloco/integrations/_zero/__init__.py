"""The parts of diloco.integrations.deepspeed."""
