"""Process groups, DTensors and the model of an island."""
