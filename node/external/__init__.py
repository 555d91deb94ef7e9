"""Copies data to and from places that are no store of the cluster.

`objectstore` has the clients for buckets. `backup` copies the cluster's data to buckets and SSH hosts. `mirror` copies
working directories between machines, and `bucket_jobs` implements `spore transfer` and a task's bucket mounts.
"""
