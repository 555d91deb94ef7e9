"""Checks that read the internal state of the nodes: `invariants` during a run, and `final` at its end."""
