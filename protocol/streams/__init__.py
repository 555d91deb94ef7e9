"""Streams: the successive snapshots of a composite artifact, such as a watched directory or a live database.

`view` reads a stream from the manifest, `writer` builds the events that add to it, and `pruning` builds the events
that retire what is no longer needed. `sharing` and `save_retention` do the same for checkpoints that several
hosts write. None of them changes the core: their caller posts the events.

For runs and watched directories, `summary` describes a snapshot, and `order` chooses the current one with the help of
`leases`. `watch_retention` chooses those to keep, by the rules of `keeping` and `regressions`, and `holding` records
its decisions. `making_space` gives up history for a new save, and `upkeep` prunes what no writer does.
"""
