"""In-memory versions of the agent's I/O, which run the real core in a simulation. Start at `node`."""
