"""The parts of diloco.integrations.torchtitan."""
