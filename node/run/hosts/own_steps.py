"""Lets hosts that each write their own checkpoints agree on one of them.

A step number does not identify a checkpoint: a trainer may count from zero in each epoch or stage. Each host therefore
offers a *step id* of each recent checkpoint, which is the same on all hosts, in the order of its training.
"""

from collections.abc import Sequence
from hashlib import blake2b
from heapq import nlargest

from node.run.checkpoint.ranking import CANDIDATES_MAX, is_named_best
from node.run.hosts.plain_checkpoints import STEPS_MAX
from node.saves.checkpoints import Found
from protocol.steps import counts_in, is_behind, is_same_step, newest_of, series_key, stages_in


def step_id_of(path: str) -> str:
    """Return a hash of the progress in a path. A host's note has no room for the paths themselves."""
    return blake2b(repr((counts_in(path), stages_in(path))).encode(), digest_size=4).hexdigest()


def step_ids_of(checkpoints: Sequence[Found]) -> list[str]:
    """Return the step ids of the newest numbered checkpoints, newest first."""
    saved_ns = {found.path: found.saved_ns for found in checkpoints if found.step is not None}
    step_ids: list[str] = []
    while len(step_ids) < STEPS_MAX and (newest := newest_of(saved_ns)) is not None:
        step_ids.append(step_id_of(newest))
        recent = nlargest(CANDIDATES_MAX, saved_ns, key=saved_ns.__getitem__)  # each place takes a pass over them
        saved_ns = {path: saved_ns[path] for path in recent if step_id_of(path) != step_ids[-1]}
    return step_ids


def common_step_id(ids_by_host: Sequence[list[str]]) -> str | None:
    """Return the newest step id of the host that lags, or None if another host lacks it.

    Phases without numbers, such as `pretrain` and `finetune`, can share an id. That id is then old on the host that
    lags, so each id counts with its oldest position on any host.
    """
    newest = [ids[0] for ids in ids_by_host if ids]
    common = [step_id for step_id in newest if all(step_id in ids for ids in ids_by_host)]
    return min(common, key=lambda step_id: max(ids.index(step_id) for ids in ids_by_host), default=None)


def later_than_step(checkpoints: Sequence[Found], step_id: str) -> set[str]:
    """Return the paths of the numbered checkpoints that follow the agreed one, and that a trainer would prefer.

    A file is compared with the agreed step's file of its own series, such as `optim_200.pt`, if there is one.
    """
    by_path = {found.path: found for found in checkpoints if found.step is not None}
    agreed = newest_of({path: found.saved_ns for path, found in by_path.items() if step_id_of(path) == step_id})
    if agreed is None:
        return set()
    folder = agreed.rpartition("/")[0]
    same_step = {path for path in by_path if is_same_step(path, agreed) and stages_in(path) == stages_in(agreed)}
    beside = {series_key(path): by_path[path] for path in sorted(same_step) if path.rpartition("/")[0] == folder}
    others = [found for path, found in by_path.items() if path not in same_step]
    return {found.path for found in others if _follows(found, beside.get(series_key(found.path), by_path[agreed]))}


def _follows(found: Found, agreed: Found) -> bool:
    """Whether a checkpoint comes after the agreed one. The save time decides only if the names cannot."""
    if is_behind(agreed.path, found.path):
        return True
    is_earlier_best = is_named_best(found.path) and (found.step or 0) < (agreed.step or 0)
    if is_behind(found.path, agreed.path) or is_earlier_best:
        return False
    return found.saved_ns > agreed.saved_ns
