"""Runs the core of an earlier release beside the current core, to simulate half-upgraded clusters."""
