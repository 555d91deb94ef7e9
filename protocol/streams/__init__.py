"""Streams: the successive snapshots of a composite artifact, such as a watched directory or a live database.

`view` reads a stream from the manifest, `summary` describes a snapshot, and `order` chooses the current one. `writer`
builds the events that add to a stream, and `sharing` does the same for checkpoints that several hosts write. `pruning`
and `holding` build the events that record the decisions of `protocol.retention`. None of them changes the core: their
caller posts the events.
"""
