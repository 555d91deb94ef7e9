"""Gathers the facts from which `protocol.verdict.decide` concludes whether this machine can be destroyed safely.

`inspection` runs one complete check of this node. It uses `files` to match the files on disk to recorded versions, and
`backups` for the buckets. `group` asks the other nodes of `spore safe --with`. `holding` confirms this node's copies to
other nodes. `snapshots` checks only the last snapshot of a run.
"""
