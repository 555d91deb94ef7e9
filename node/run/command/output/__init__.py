"""Keeps a copy of the command's output.

`relay` is a process that forwards the output, and `capture` starts it and collects the copy. `follower` reads an
output that is a file instead. `transcript` turns the copy into plain lines, which `recorder` sends to the agent.
"""
