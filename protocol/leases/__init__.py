"""Makes one attempt at a time the writer of a run.

`tenure` takes, concludes and rolls back a lease. `quorum` counts the nodes that must agree, and `procedures` catches up
with them. The record itself is in `protocol.streams.lease_record`, because it also orders the snapshots.
"""
