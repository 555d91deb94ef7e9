"""Replicates records, holdings and member rows until all nodes have the same.

`members` manages sessions and member rows (`protocol.swim` decides who is alive). `rumors` pushes new rows,
`anti_entropy` finds missed ones, and `snapshot_sync` catches up in bulk. `capabilities` and `removed_nodes` interpret
control records about nodes. `protocol.replication` decides what follows from a new row.
"""
