"""Checkpoints that several hosts write, each on its own disk. docs/internals/shares.md explains the design.

`records` has the format of one host's share, and `saves` decides whether the shares of a checkpoint make a whole.
`protocol.streams.sharing` and `protocol.retention.save_retention` build the events that add and retire them.
"""
