"""Reports the agent's start, and flushes its data on a signal, a shutdown or a notice. Start with `shutdown`."""
