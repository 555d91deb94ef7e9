"""Lets the processes of a distributed job decide together, through the job's own torch.distributed group."""

from __future__ import annotations

import os
import time
from dataclasses import dataclass
from importlib import import_module
from itertools import count
from typing import Any

MEETING_SECONDS = 300.0  # the ranks have just built the same trainer, so they arrive at about the same time
POLL_SECONDS = 0.05

_meetings = count()


@dataclass(frozen=True)
class Ranks:
    """This process's rank, and the number of ranks. Every rank must make the same calls."""

    rank: int = 0
    size: int = 1

    def gather(self, value: Any) -> list[Any]:
        """Return every rank's value."""
        values = [value] * self.size
        if self.size > 1:
            import_module("torch.distributed").all_gather_object(values, value)
        return values

    def any(self, flag: bool, device: Any) -> bool:
        """Whether the flag is set on any rank. This is cheap enough for every step."""
        if self.size == 1:
            return flag
        total = import_module("torch").tensor(float(flag), device=device)
        import_module("torch.distributed").all_reduce(total)
        return bool(total.item())


def meet(world_size: int) -> Ranks:
    """Return the job's ranks, once all of them have arrived here. Raises RuntimeError.

    A collective operation would hang if some host runs without this code, so the ranks first count themselves in the
    group's key-value store. The first verdict that is stored holds for all (`Store.compare_set` in torch.distributed).
    """
    if world_size == 1:
        return Ranks()
    distributed = import_module("torch.distributed")
    if not distributed.is_initialized() or distributed.get_world_size() != world_size:
        raise RuntimeError("its processes do not use torch.distributed")
    store = distributed.distributed_c10d._get_default_store()
    key = f"spore/{os.environ.get('TORCHELASTIC_RESTART_COUNT', '0')}/{next(_meetings)}"
    deadline = time.monotonic() + MEETING_SECONDS
    arrived = store.add(key, 1)
    while arrived < world_size and time.monotonic() < deadline:
        time.sleep(POLL_SECONDS)
        arrived = store.add(key, 0)
    if store.compare_set(f"{key}/verdict", "", "all" if arrived == world_size else "some") != b"all":
        raise RuntimeError("some of its processes are not under `spore run`")
    return Ranks(distributed.get_rank(), world_size)
