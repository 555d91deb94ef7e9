"""Ranks the whole checkpoints in a run's directories. `choice` picks the one that the command gets."""

import re
from collections.abc import Mapping, Sequence
from heapq import nlargest
from pathlib import Path

from node.run.checkpoint.contents import Contents
from node.run.checkpoint.inventory import Checkpoint
from protocol.runs.depths import Descent, Saved, with_depths
from protocol.steps import lowercase_name, newest_of, series_key
from storage.snapshots.index import CHECKPOINTS_MAX

RANKED_MAX = 16  # each place takes a pass over the candidates; the rest follow by save time
CANDIDATES_MAX = 1_000  # for the places after the first; a directory may have a million files in a checkpoint's format
ONE_SAVE_NS = 600 * 10**9  # the files of one save are written within this time

_DIGITS = re.compile(r"[0-9]+")
_EXPORTS = re.compile(r"best|export|weights|ema|final|models")  # a directory of weights that is no phase of its own
_RESUMABLE = re.compile(r"last|latest|resume|^(?:checkpoint|ckpt)(?:\.|$)")
_INPUT = re.compile(r"(?<![a-z])(?:base(?![a-z])|pretrain|teacher|init|vocab|data|cache)")


def is_named_best(path: str) -> bool:
    """Whether a checkpoint is named like `best.pt`. It has the best score, and usually not the latest progress."""
    return "best" in lowercase_name(path)


def ranked(
    checkpoints: Sequence[Checkpoint], hosts: int = 1, depths: Mapping[Path, Mapping[str, int]] | None = None
) -> list[Checkpoint]:
    """Order checkpoints from the most to the least suitable for resuming. Those of an earlier `--dir` come first.

    The command usually resumes from the first one, and gets the whole order in its list of checkpoints.
    `depths` has those of each directory's checkpoints.
    """
    order = []
    roots = dict.fromkeys(each.root for each in checkpoints)
    for root in roots:
        in_root = [each for each in checkpoints if each.root == root]
        newest_first = _newest_first(in_root, depths.get(root, {}) if depths else {})
        order += _prefer_optimizer_state(newest_first, hosts)
    return order


def depths_of(saved_ns: Mapping[str, int], known: Mapping[str, Saved]) -> dict[str, Saved]:
    """Give the checkpoints in a restored directory the depths that the agent knows. It forgets the oldest ones."""
    forgotten = {}
    if len(known) >= CHECKPOINTS_MAX:
        oldest_ns = sorted(each.saved_ns for each in known.values())[-CHECKPOINTS_MAX]  # it also keeps a few older ones
        forgotten = {path: Saved(time_ns, 0) for path, time_ns in saved_ns.items() if time_ns <= oldest_ns}
    return with_depths(saved_ns, {**forgotten, **known}, Descent())


def _newest_first(checkpoints: Sequence[Checkpoint], depths: Mapping[str, int]) -> list[Checkpoint]:
    """Order one directory's checkpoints by `newest_of`. That rule is slow, so later places go by save time alone.

    The first place decides what the command resumes from, and the save time alone could pick a `best` checkpoint that
    is far behind.
    """
    unranked = {each.path: each for each in checkpoints}
    candidates = {path: each.saved_ns for path, each in unranked.items()}
    order: list[Checkpoint] = []
    while len(order) < RANKED_MAX:
        newest = newest_of(candidates, depths)
        if newest is None:
            break
        order.append(unranked.pop(newest))
        del candidates[newest]
        most_recent = nlargest(CANDIDATES_MAX, candidates.items(), key=lambda item: item[1])
        candidates = dict(most_recent)
    return order + sorted(unranked.values(), key=lambda each: each.saved_ns, reverse=True)


def _prefer_optimizer_state(order: list[Checkpoint], hosts: int) -> list[Checkpoint]:
    """If the newest checkpoint has only weights, move the full checkpoints of the same training ahead of it.

    A trainer cannot continue from weights alone: it fails, or it resets its optimizer.
    """
    newest = order[0]
    if newest.contents not in (Contents.WEIGHTS, Contents.OPTIMIZER):
        return order
    candidates = [each for each in order if _may_replace(each, newest, hosts)]
    full = {each for each in candidates if _is_full_state_of_same_training(each, newest)}
    preferred = [each for each in order if each in full]
    others = [each for each in order if each not in full]
    return preferred + others


def _is_full_state_of_same_training(other: Checkpoint, weights: Checkpoint) -> bool:
    """Whether the command can resume from `other` instead of from a newer checkpoint that has only `weights`.

    A base model does not qualify. Nor does an earlier phase: a directory that differs only in a number, as `stage1`
    does from `stage2`, or one that had reached a higher step under the same file name.
    """
    if other.contents is not Contents.FULL or _INPUT.search(lowercase_name(other.path)):
        return False
    weights_folder, _, weights_name = series_key(weights.path).rpartition("/")
    other_folder, _, other_name = series_key(other.path).rpartition("/")
    if weights_folder == other_folder:
        return True
    had_higher_step = weights_name == other_name and (other.step or 0) > (weights.step or 0)
    if had_higher_step and not _EXPORTS.search(weights_folder):
        return False
    differ_only_in_numbers = _DIGITS.sub("", weights_folder) == _DIGITS.sub("", other_folder)
    return not differ_only_in_numbers


def _may_replace(other: Checkpoint, newest: Checkpoint, hosts: int) -> bool:
    """Whether a checkpoint is recent enough to be passed instead of the newest. An old file may be an input."""
    if other.step is not None:
        return hosts == 1 or other.step == newest.step  # other hosts would have copies of only the newest step
    is_recent = other.saved_ns >= newest.saved_ns - ONE_SAVE_NS
    is_resumable = _RESUMABLE.search(lowercase_name(other.path)) is not None
    return (is_recent or is_resumable) and not is_named_best(other.path)
