"""The cluster's certificate authority (CA), node certificates, and mutual TLS.

`certificates` has the cryptography, `identity` manages `DIR/identity/`, and `tls` and `admission` check handshakes.
`tokens` lets new nodes join, `renewal` renews their certificates, and `rotation` replaces the CA.
"""
