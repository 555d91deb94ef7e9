"""The agent: builds the services, executes the core's effects and runs the background tasks. Start at `agent`."""
