"""Decides whether a checkpoint is certainly a training call's own."""

from __future__ import annotations

import os
from typing import NamedTuple

from . import batches, sources
from .description import LIMIT, NUMBER, differences, essential_differences
from .labels import Checkpoint, Label


class Limit(NamedTuple):
    """The step and the epoch at which a call ends. Either may be infinite."""

    steps: float
    epochs: float

    def is_reached(self, label: Label) -> bool:
        """Whether a call would train no further from the checkpoint with this label."""
        return label.has_stopped or label.step >= self.steps or label.epoch >= self.epochs


class Verdict(NamedTuple):
    """A checkpoint, and the reasons against passing it to the call."""

    checkpoint: Checkpoint
    objections: list[str]


def choose(call: Label, limit: Limit, checkpoints: list[Checkpoint]) -> Verdict | None:
    """Return the call's own newest checkpoint, or else the most similar one with the objections to it.

    `checkpoints` are in the order of their saves. Only each earlier call's last one counts, because an older one
    would hide that the call has finished.
    """
    full = [each for each in checkpoints if each.label.is_full]
    full.sort(key=lambda each: (each.label.serial, each.label.step))
    newest = {each.label.trainer: each for each in full}
    matching = [each.label for each in newest.values() if not essential_differences(each.label, call)]
    verdicts = []
    for checkpoint in newest.values():
        saved = checkpoint.label
        objections = essential_differences(saved, call) or _doubts(saved, call, limit, matching)
        if not objections and not limit.is_reached(saved):
            objections = batches.objections(saved, call)
        verdicts.append(Verdict(checkpoint, objections or _missing(saved, limit, checkpoints)))

    def distance(verdict: Verdict) -> tuple[int, ...]:
        saved = verdict.checkpoint.label
        changes = differences(saved.details, call.details)
        return saved not in matching, len(verdict.objections), len(changes), -saved.serial

    return min(verdicts, key=distance, default=None)


def _doubts(saved: Label, call: Label, limit: Limit, matching: list[Label]) -> list[str]:
    """Return the objections to a checkpoint with the call's essentials. `matching` has all calls with those.

    A changed detail takes effect only if steps remain. Among siblings, the details are all that tells them apart.
    """
    if limit.is_reached(saved) and (edited := sources.edited(saved.sources)):
        return [f"{name} was edited after the training had finished" for name in edited]
    changes = differences(saved.details, call.details | call.old_details)
    if any(each.has_twin and not differences(each.details, call.details) for each in (call, *matching)):
        return ["the command makes several calls that spore cannot tell apart; give each its own directory"]
    has_siblings = any(each.has_sibling for each in (call, *matching))
    changed = {name for name, value in call.details.items() if saved.details.get(name, value) != value}
    is_numbered_variant = changed - {LIMIT} > {NUMBER}  # the number may be the value of the other detail
    if changes and (has_siblings or is_numbered_variant or limit.is_reached(saved)):
        return changes
    if saved.reruns == call.reruns:
        return []
    if limit.is_reached(saved):
        return ["--again repeats a finished training"]
    return [] if saved.details.get(LIMIT) != call.details[LIMIT] else changes


def _missing(saved: Label, limit: Limit, checkpoints: list[Checkpoint]) -> list[str]:
    """Object if a best checkpoint that the call may load is deleted, or is now another call's."""
    own = [each for each in checkpoints if each.label.trainer == saved.trainer]
    has_newer_best = any(not each.label.is_full and each.label.step >= saved.step for each in own)
    if has_newer_best and not limit.is_reached(saved):
        return []
    names = {os.path.basename(each.path) for each in own}
    return [f"its best checkpoint {name} was overwritten or deleted" for name in saved.needs if name not in names]
