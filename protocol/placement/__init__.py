"""Decides which stores should hold an artifact.

No node leads, so no node can assign replicas to the others. Placement is instead a pure function of replicated state,
and all nodes that have the same state choose the same stores.

Start with `ranking`, which chooses the stores and says when their copies are enough. A new strategy or store order goes
there. `lanes` adapts the choice to checkpoints that several hosts write. `explanation` gives the reasons for
`spore plan`, and `roles` warns of a node that receives nothing. `backup` chooses the node that uploads to a bucket or
an SSH host, by the egress costs from `prices`.
"""
