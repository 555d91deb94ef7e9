"""The parts of the local socket API that the agent and its callers share.

`requests` has the routing table. `responses` reads error codes, and is the only place that infers them from the text of
older agents. The Python client ships `address` and `responses` too.
"""
