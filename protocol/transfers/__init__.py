"""Moves artifact data between nodes.

`outbound` offers pending artifacts. `inbound` (with `inbound_state`) accepts offers and fetches what this node should
hold; large artifacts arrive in pieces (`swarms`, `swarm`, `pieces`). `publication` renames and commits received data,
and `release` frees the origin's private copy. `upload_requests`, `sync_requests` and `adoption` serve user requests.

A new reason to refuse an offer goes into `replication.policy` if it is a rule, or into `inbound` if it is this node's
state. It needs a constant in `protocol.messages` only if the sender must act on it.
"""
