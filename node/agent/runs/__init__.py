"""The agent's side of `spore run`: the leases of runs, their reports and their list. Start with `leases`."""
