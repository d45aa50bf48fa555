"""The parts of `diloco.data` that serve a changing set of learners."""
