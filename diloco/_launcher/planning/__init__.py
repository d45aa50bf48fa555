"""Tells what sites would buy before they exist: `diloco doctor` with a script or a model."""
