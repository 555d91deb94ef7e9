"""The agent: builds the services, executes the core's effects and runs the background tasks.

`daemon` is the process, and `agent` builds its parts; start there. `api` serves the local socket, and `dashboard` the
web page. `safety` and `verifier` answer `spore safe`, and `delivery` checks that wanted files have arrived.
`effects` performs the core's I/O. `lifecycle` stops the agent, and the other packages are services that `agent` builds.
"""
