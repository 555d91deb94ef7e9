"""`spore demo`: runs six local agents with self-play and training workloads, and injects failures."""
