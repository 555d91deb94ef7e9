"""The SQLite database of records, holdings, members and local locations. `manifest.Manifest` is the entry point.

`file` opens the database, `writer` commits batches by the rules in `writes`, and `lookups` and `queries` read.
`counters` and `sketch_store` track changes; `set_diff` and `snapshot_pages` serve reconciliation with peers.

A new column needs a step in `migrations`, a name in `rows`, and a field in `protocol.values` and `protocol.wire.rows`.
Older releases reject a file with a new step, so prefer a record's `meta`. The package imports neither the WAL nor the
blob store.
"""
