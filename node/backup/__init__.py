"""Backups outside the cluster, to SSH hosts and to buckets.

`scheduler` decides when a scheduled backup is due and whether this node runs it. `ssh_copy` copies over SSH and lists
the verified files in the `ssh_index`.

For buckets, start at `buckets`, which has one `uploads` per bucket. That keeps a `backlog` of versions, coordinates
with the other `uploaders`, and records results in the `verified_cache`. `sending` passes the bytes to `bucket_copy`,
which writes the `objects`. `outputs` creates a bucket's local directory, and `shutdown` runs the final uploads.
"""
