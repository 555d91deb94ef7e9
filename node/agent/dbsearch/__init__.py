"""Searches the cluster's databases for a key, and counts their rows, without any index or extra replication.

`search` assigns each database's newest version to a holder, `queries` sends the request, and `node.sqlite.copies` runs
it there.

A replicated index would cost a row per key on every node, and a filter in each record would be resent with every
snapshot.
"""
