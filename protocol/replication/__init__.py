"""Decides which copies should exist and which versions are kept. `protocol.transfers` moves the data.

- `acceptance` turns puts and deletes into records, `pending` tracks them until they are durable, and `repair` replaces
  copies that were lost later. `exposure` measures the data at risk, and `backups` lists what buckets have.
- `withholding` says which local files must not become a newest version, and `torn_copies` how long the copies of
  open files stay.
- `policy` says what our store should hold, including pins and broadcasts (`control_records`).
- `retention`, with `conflicts`, `lineage` and `removals`, says which versions are dropped. `series` says which
  checkpoints need only one copy, and `rotation` deletes old checkpoints when the fleet is full.
- `links` extends the removal of a version to the symlinks that lead to it.
- `deletion` is the only module that deletes data.

A new reason to want or refuse a copy goes into `policy`. A new retention rule goes into `retention`, and also into
`policy` and `transfers.adoption`, which must not bring back the versions that it drops.
"""
