"""Turns users' files into versions and snapshots, and snapshots into plain files on their holders.

- `root` ingests the files that appear below the node's root.
- `live` follows databases and logs that keep changing.
- `watch` takes snapshots of a directory anywhere on the machine, such as a run's.
- `directories` stores directory artifacts of many files.

The last three write their snapshots through `streams`. `files` has the judgements that `root` and `watch` share, and
`context` the services that the whole agent shares.
"""
