"""Chooses a directory's checkpoint in the way that `spore run` does."""

from pathlib import Path

from node.run.checkpoint.inventory import Checkpoint, Inventory
from node.run.checkpoint.ranking import ranked


def newest_checkpoint(directory: Path) -> Checkpoint | None:
    return next(iter(ranked(Inventory([directory]).scan().checkpoints)), None)
