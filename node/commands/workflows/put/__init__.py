"""Sends files, directories and databases from the user's process to the agent. Start at `pipeline`."""
