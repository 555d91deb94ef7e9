"""The write-ahead log of artifacts that were ingested here and are not yet replicated.

`log` appends and releases entries, `recovery` reads the log at startup, `table` indexes it in memory, and `format` and
`entries` define the encoding. The package imports neither the manifest nor the blob store.
"""
