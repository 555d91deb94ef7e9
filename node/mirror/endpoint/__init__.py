"""The two ends of a mirror: a `sender` that reads a `tree`, a `receiver` that keeps a `place`, a `channel` between.

This package uses the standard library of Python 3.8 and nothing else, because it is also sent over SSH to machines on
which nothing of ours is installed. `service` is what runs on the far machine, started by sshd or by an agent.

A burst goes like this. The sender offers the stat of what has changed. The receiver compares it with its `ledger` and
its disk, and says what it wants. The sender reads each `original`; the bytes are verified in `staging`. Then
`publication` gives them their names. docs/protocol.md has the messages, docs/formats.md the files.
"""

# In the order in which they import each other.
MODULES = (
    "channel", "disk", "access", "folder", "tree", "source_file", "sender",
    "index", "destination", "staging", "generations", "commit", "receiver", "service",
)  # fmt: skip
