"""Backups outside the cluster, to SSH hosts and to buckets.

`scheduler` decides when a backup is due and which node runs it. `ssh_copy` copies over SSH and writes an index.

For buckets, start at `buckets`, which runs one `uploads.Uploads` per bucket. It queues versions (`backlog`), tracks
outages (`availability`) and which nodes upload (`uploaders`), and caches results (`verified_cache`). `sending` and
`bucket_copy` do the I/O, and `node.objectstore.backup_keys` defines the keys. `outputs` creates a bucket's local
directory, and `shutdown` runs the final uploads. `survey` finds the data that only the bucket has.

`streams` backs up composite artifacts to both kinds of target. `contents` opens the bytes for all uploads.
"""
