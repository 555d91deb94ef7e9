"""The oracle and the invariants that every simulation must satisfy. Start at `oracle`."""
