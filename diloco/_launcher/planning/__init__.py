"""Forecasts the speed-up from several sites, for `diloco doctor` with a script or a model."""
