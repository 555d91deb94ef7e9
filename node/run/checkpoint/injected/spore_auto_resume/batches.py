"""Decides whether a resumed call would see another amount of data, because its global batch has changed.

The trainers store their position in steps or batches. With twice the GPUs, Transformers takes the last step of the
second epoch for that of the fourth, and stops.
"""

from __future__ import annotations

from dataclasses import replace
from typing import NamedTuple

from .labels import Label


class Batch(NamedTuple):
    """The factors of a call's global batch, and the units in which the call counts its position or its limit."""

    size: int  # on one device; 1 if it is unknown
    accumulation: int
    devices: int
    counts_steps: bool
    counts_batches: bool
    size_name: str  # the library's setting; empty if the size is unknown, or if the checkpoint overrides it
    accumulation_name: str

    @property
    def rows_per_batch(self) -> int:
        return self.size * self.devices

    @property
    def rows_per_step(self) -> int:
        return self.rows_per_batch * self.accumulation

    def __str__(self) -> str:
        size = f"size {self.size} x " if self.size_name or self.size > 1 else ""
        return f"{size}accumulation {self.accumulation} x devices {self.devices}"


def objections(saved: Label, call: Label) -> list[str]:
    """Object if the call cannot continue at the saved position. Labels up to 0.7.0 have no batch, and pass."""
    if not (saved.batch and call.batch):
        return []
    before = _batch_of(saved)
    now = _batch_of(call)
    if _keeps_position(before, now):
        return []
    remedies = ", or ".join(_remedies(before, now))
    return [f"the global batch was {before} and is now {now}, which changes the amount of training; use {remedies}"]


def aligned(saved: Label, call: Label) -> Label:
    """Return an earlier label with the call's batch settings, if these only make up for another number of devices."""
    if not (saved.batch and call.batch):
        return saved
    before = _batch_of(saved)
    now = _batch_of(call)
    if before.devices == now.devices or before.rows_per_step != now.rows_per_step:
        return saved
    factors = {now.size_name: (before.size, now.size), now.accumulation_name: (before.accumulation, now.accumulation)}

    def align(earlier: dict[str, str], current: dict[str, str]) -> dict[str, str]:
        result = dict(earlier)
        for setting, (old, new) in factors.items():
            for name, value in current.items():  # such as "the model's batch_size"
                if setting and name.endswith(setting) and (earlier.get(name), value) == (str(old), str(new)):
                    result[name] = value
        return result

    essentials = align(saved.essentials, call.essentials)
    return replace(saved, essentials=essentials, details=align(saved.details, call.details))


def _batch_of(label: Label) -> Batch:
    return Batch(*(label.batch[name] for name in Batch._fields))


def _keeps_position(before: Batch, now: Batch) -> bool:
    if (before.counts_steps or now.counts_steps) and before.rows_per_step != now.rows_per_step:
        return False
    return not (before.counts_batches or now.counts_batches) or before.rows_per_batch == now.rows_per_batch


def _remedies(before: Batch, now: Batch) -> list[str]:
    """Name the settings that restore the global batch: on the present devices if possible, or else on as many."""
    earlier = now._replace(size=before.size, accumulation=before.accumulation)
    resized = earlier._replace(size=before.rows_per_batch // now.devices)
    accumulated = earlier._replace(accumulation=before.accumulation * before.devices // now.devices)
    candidates = [resized, accumulated] if now.size_name else [accumulated]
    working = [
        each for each in candidates if _keeps_position(before, each) and each.rows_per_step == before.rows_per_step
    ]
    remedies = working or [earlier._replace(devices=before.devices)]
    return [_changes(now, each) for each in dict.fromkeys(remedies)]


def _changes(now: Batch, wanted: Batch) -> str:
    changes = []
    if wanted.size != now.size:
        changes.append(f"{now.size_name or 'a batch size'}={wanted.size} on each device")
    if wanted.accumulation != now.accumulation:
        changes.append(f"{now.accumulation_name}={wanted.accumulation}")
    if wanted.devices != now.devices:
        changes.append("one device" if wanted.devices == 1 else f"{wanted.devices} devices")
    return " and ".join(changes)
