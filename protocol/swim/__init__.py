"""Decides which nodes are alive, with SWIM and Lifeguard over persistent sessions.

A silent node may be dead, briefly stalled, or cut off from only one peer. A false death causes needless repairs, and a
missed death leaves data under-replicated. A node therefore counts as dead only after these steps:

1. A prober pings the node, and then asks other nodes to ping it (`probes`).
2. If no answer arrives, the prober suspects the node (`suspicions`).
3. A running node refutes the suspicion by raising its incarnation number (`incarnation`).
4. Otherwise the prober declares the node dead, and that update spreads to all nodes (`dissemination`).

Start with `machine`, which routes each input to these parts. They share a `state`, which includes the `view` of all
nodes and the `rings` that assign probers and neighbours. `claims` defines the messages. After a partition,
`reconnection` dials the dead nodes, `view_comparison` finds missed updates, and `stale_reports` verifies old deaths.

No part waits for a disk, so a slow disk cannot make a node appear dead.
"""
