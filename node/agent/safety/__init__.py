"""Gathers the facts from which `protocol.verdict.decide` concludes whether this machine can be destroyed safely.

`inspection` runs one complete check of this node: `files` records what was written, and `node.agent.verifier` checks
the result. `repair` stores again what the verifier misses, and `resending` rebuilds lost parts from their directory.
`places` walks the directories outside the root, `unknown_content` lists what the manifest lacks, and `advice` words the
commands that protect them. `nodes` finds the machine's other nodes. `group` asks those of `spore safe --with`.
"""
