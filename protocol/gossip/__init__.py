"""Replicates records, holdings and member rows until all nodes have the same.

`members` manages sessions and member rows (`protocol.swim` decides who is alive). `rumors` pushes new rows.
`routine_rows` says which of them may wait, `batching` collects those, and `read_barrier` fetches them for a read.
`anti_entropy` finds missed rows, and `snapshot_sync` catches up in bulk. `capabilities` and `removed_nodes` interpret
control records about nodes. `protocol.replication` decides what follows from a new row.
"""
