"""Searches the cluster's databases for a key, and counts their rows, without any index or extra replication.

`search` assigns each database's newest version to a holder, `queries` sends the request, and `copies` runs it there.
"""
