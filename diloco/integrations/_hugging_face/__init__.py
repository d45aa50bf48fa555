"""The parts of the callback for the Trainer of Hugging Face."""
