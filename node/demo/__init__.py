"""`spore demo`: a failure `scenario` on a `local_fleet` of six agents, with `game` and `trainer` as workloads."""
