"""The parts of the callback for the Trainer of Lightning."""
