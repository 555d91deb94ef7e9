"""This host's shares of checkpoints that several hosts write. `protocol.shares` makes the decisions.

`writing` stores one share, `registry` remembers and follows the shares of an agent, and `watched` finds them in a
watched directory.
"""
