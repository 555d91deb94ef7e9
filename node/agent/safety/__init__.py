"""Gathers the facts from which `protocol.verdict.decide` concludes whether this machine can be destroyed safely.

`inspection` runs one complete check of this node: `files` records what was written, and `node.agent.verifier` checks
the result. `repair` stores again what the verifier misses, and `resending` rebuilds lost parts from their directory.
`group` asks the other nodes of `spore safe --with`.
"""
