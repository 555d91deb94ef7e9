"""The parts of the local socket API that the agent and its callers share.

`routes` derives the routing table, and `responses` refuses an agent from before 0.9.0. The Python client ships
`address` and `responses` too.
"""
