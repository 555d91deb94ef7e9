"""Decides which stores should hold an artifact, with the same result on every node.

`ranking` decides, `explanation` gives the reasons for `spore plan`, `backup` chooses the node that makes a backup, and
`prices` computes egress costs. A new strategy or store order goes into `ranking`.
"""
