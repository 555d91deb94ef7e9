"""Protects any directory in place, as a stream of snapshots (`spore watch`). `storage.snapshots` has their format.

- `service` has the watches of an agent, and `registry` persists them. `watch` schedules the snapshots of one directory.
- `snapshotter` brings a listing up to date in a thread: `scan` finds the changes, `checkpoints` decides which of them
  are whole, `capture` reads files, and `parts` stores their content.
- `exclusions` and `access` decide which files are read. `protocol.streams` decides which snapshots are kept.
"""
