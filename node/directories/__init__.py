"""Directory artifacts of many small files, stored in the packs and snapshots of a watched directory.

`source` reads the user's directory, `service` commits and prunes its snapshots, and `archive` reads a snapshot as the
archive that `get` returns. `replicas` and `replica_trees` keep a plain directory on each holder.
"""
