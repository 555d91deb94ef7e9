"""`spore restore`: recreates a watched directory from one of its snapshots, in the user's process.

`workflow` chooses a snapshot by the caller's `options`. `plan` compares it with the destination. `staging` downloads
the missing files into `.spore-restore`, where an interrupted restore finds it again. Only then does `publication`
change the destination, by renames.

When the user restores, `refresh` replaces the files of an earlier restore, and `logs` appends to logs beforehand.
"""

from node.commands.restore.options import LocalPolicy, SnapshotChoice
from node.commands.restore.publication import set_aside_torn
from node.commands.restore.workflow import Restored, restore

__all__ = ["LocalPolicy", "Restored", "SnapshotChoice", "restore", "set_aside_torn"]
