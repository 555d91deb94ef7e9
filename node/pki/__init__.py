"""Who may talk to whom: the cluster's authority, each node's certificate, and the ways to get, renew or lose one.

`certificates` alone knows the cryptography; `identity` keeps the folder `DIR/identity/`; `tls` and `admission` decide
at each handshake. A newcomer comes by `tokens` and `join` to the `issuer`; `renewal` and `rotation` follow later.
"""
