"""Finds and changes what a trainer consults when it looks for its newest checkpoint.

Trainers resume from the highest step in their directory, or from the one that a tracker file names. To make one resume
from a chosen checkpoint, the caller moves the later ones aside and rewrites the trackers.
"""

import os
import re
from contextlib import suppress
from pathlib import Path

from node.base.host.atomic_files import replace_file
from node.saves.formats import DamagedError, read_whole
from protocol.steps import BRIDGE_TRACKER, are_one_series, is_behind, step_of
from storage import presence


def later_than(folder: Path, path: str) -> list[str]:
    """Return the checkpoints that a trainer would prefer to `path`, including directories that it has only created.

    The caller moves them aside, because a trainer that picks its highest step would otherwise ignore the one that the
    hosts agreed on.
    """
    while "/" in path and step_of(path.rpartition("/")[2]) is None:  # as in `step_5/actor`
        path = path.rpartition("/")[0]
    parent = path.rpartition("/")[0]
    if step_of(path) is None or not presence.is_dir(folder / parent):
        return []
    siblings = [str(Path(parent, name)) for name in os.listdir(folder / parent)]
    return sorted(sibling for sibling in siblings if is_behind(path, sibling))


def point_trackers(folder: Path, path: str) -> None:
    """Make the files that name the newest checkpoint name this one, so that the trainer resumes from it.

    Only the first host writes them, and it does so too early: they may name a later save that cannot be restored. See
    save_checkpoint in deepspeed/runtime/engine.py and megatron/training/checkpointing.py. verl uses Megatron's.
    """
    if not path:
        return
    checkpoint = folder / path
    for name in ("latest", "last"):
        if name != checkpoint.name:
            _repoint_symlink(checkpoint.with_name(name), checkpoint.name)
    is_deepspeed = any(checkpoint.glob("*mp_rank_*_model_states.pt"))
    deepspeed_tracker = checkpoint.with_name("latest")
    if is_deepspeed and not presence.is_dir(deepspeed_tracker):
        replace_file(deepspeed_tracker, os.fsencode(checkpoint.name), mode=0o644)
    if iteration := re.fullmatch(r"(?:iter|global_step)_([0-9]+)", checkpoint.name):
        megatron_tracker = checkpoint.with_name("latest_checkpointed_iteration.txt")
        replace_file(megatron_tracker, b"%d" % int(iteration[1]), mode=0o644)
        with suppress(DamagedError):  # only Megatron Bridge has this file, and prefers its copy to the other tracker
            replace_file(checkpoint.with_name(BRIDGE_TRACKER), read_whole(checkpoint / "train_state.pt"), mode=0o644)


def _repoint_symlink(link: Path, checkpoint_name: str) -> None:
    """Point a symlink at a checkpoint if it now names one of the same series. Any other link is not its tracker.

    A trainer that resumes from `latest` or `last` would otherwise follow the link to a later save that cannot be
    restored.
    """
    if not presence.is_symlink(link):
        return
    current_name = os.path.basename(os.readlink(link))
    if are_one_series(current_name, checkpoint_name):
        link.unlink()
        link.symlink_to(checkpoint_name)
