"""Serves the local socket `DIR/agent.sock`, through which the command line and programs use a running agent.

`server` accepts clients, and `connection` reads their requests. `service` routes each request to one of the `handlers`
according to its `ROUTES`. `responses` has the types of the results.
"""
