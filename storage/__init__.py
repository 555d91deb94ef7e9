"""Persistent state. Durable writes go through `files`, and `errors` defines the store's exceptions.

`wal` logs artifacts until they are replicated, `manifest` is the SQLite index, and `blobstore` stores the content.
These three do not import each other. `offline_disk` reads the first two of a stopped node, and `mounts` detects network
file systems. `archive` serializes a directory as one artifact, using `portable`, which the Python client shares.
`snapshots` has the format of a directory's snapshots, and `segments` that of a live database or log.
"""
