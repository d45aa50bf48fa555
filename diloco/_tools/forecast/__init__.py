"""Forecasts a run with the production cores in simulated time (csrc/diloco/forecast). It needs no torch."""
