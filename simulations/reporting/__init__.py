"""Builds the report of a simulation, and samples its progress for plots."""
