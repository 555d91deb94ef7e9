"""Builds the report of a simulation, estimates further losses, and shrinks failing runs."""
