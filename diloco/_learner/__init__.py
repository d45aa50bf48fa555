"""What stands behind diloco.Learner: its options, its state, the step boundary and closing."""
