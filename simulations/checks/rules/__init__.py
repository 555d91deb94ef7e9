"""The rules that are checked when a node acts. Each takes the oracle, and reports violations to it."""
