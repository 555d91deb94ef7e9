"""Fetches artifacts from the agent and writes them to the user's destination. Start at `download`."""
