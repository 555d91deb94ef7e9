"""Persistent state. Durable writes go through `files`, and `errors` defines the store's exceptions.

`wal` logs artifacts until they are replicated, `manifest` is the SQLite index, and `blobstore` stores the content.
These three do not import each other. `offline_disk` reads all three from a stopped node, `mounts` detects network file
systems, and `archive` serializes a directory as one artifact. The manual specifies the on-disk formats.
"""
