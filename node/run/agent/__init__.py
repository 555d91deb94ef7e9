"""Step 1 of `spore run`: finds or starts the agent that stores the run. Start with `agent_link`."""
