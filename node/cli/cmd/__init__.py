"""The subcommands of `spore`. Each module parses options, calls the agent or a workflow, and prints the result."""
