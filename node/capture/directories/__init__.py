"""Directory artifacts of many small files, stored in the packs and snapshots of a watched directory.

`source` reads the user's directory, `service` commits and prunes its snapshots, and `archive` reads a snapshot as the
archive that `get` returns. `replicas` decides which snapshots become a plain directory on a holder, `replica_trees`
builds and deletes those directories, and `replica_notes` tells them from a user's.
"""
