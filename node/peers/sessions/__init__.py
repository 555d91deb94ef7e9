"""Connections between nodes: one TCP port per node, and one persistent WebSocket per pair.

`listener` reads the TLS `clienthello` and passes each connection to `web`, the bulk server or the join endpoint.
`sessions` keeps one `session` per peer, which `dialer` opens from whichever side can.
"""
