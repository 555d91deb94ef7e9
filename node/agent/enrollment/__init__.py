"""Joining a cluster, issuing certificates, and sharing tokens and the hosts file. Start with `enrollment`."""
