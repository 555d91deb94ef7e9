"""Connects the nodes of a cluster, and moves content between them.

`pki` authenticates nodes. `sessions` carries the core's messages, and `content` carries the bytes of artifacts.
`transports` chooses between that data path, aria2, rsync and a relay.
"""
