"""The lowest layer, which the agent and the commands share.

`host` wraps the operating system, and `files` selects and observes users' files. `ipc` has the protocol and the client
of the local socket, and `render` formats output.
"""
