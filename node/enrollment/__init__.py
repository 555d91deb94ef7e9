"""Enrollment of nodes: the issuer's HTTP service, and the client that joins a cluster with a token."""
