"""Restores what a checkpoint of Lightning lacks: the random generators, and the position within the epoch.

Lightning would begin the epoch's batches again, and so train twice on some and never on others (`reset` in
loops/training_epoch_loop.py).
"""

from __future__ import annotations

import random
import sys
import time
from contextlib import suppress
from typing import Any

from .attempt import say

SKIP_SECONDS = 300.0  # to load the batches before the checkpoint; an attempt must have time left to train


def random_state() -> dict[str, Any]:
    """Return the state of the global generators, in types that `torch.load` accepts with `weights_only=True`."""
    torch = sys.modules["torch"]
    state = {"python": random.getstate(), "torch": torch.get_rng_state().tolist()}
    if torch.cuda.is_initialized():
        state["cuda"] = torch.cuda.get_rng_state().tolist()
    with suppress(KeyError, AttributeError):
        name, keys, *rest = sys.modules["numpy"].random.get_state()
        state["numpy"] = (name, keys.tolist(), *rest)
    return state


def set_random_state(state: dict[str, Any] | None) -> None:
    """Restore a result of `random_state`, as far as this machine has the same generators."""
    torch = sys.modules["torch"]
    if state is not None:
        with suppress(Exception):
            random.setstate(state["python"])
            torch.set_rng_state(torch.ByteTensor(state["torch"]))
            sys.modules["numpy"].random.set_state(state["numpy"])
            torch.cuda.set_rng_state(torch.ByteTensor(state["cuda"]))


def skip_batches(fetcher: Any, count: int) -> None:
    """Begin the epoch's batches, and drop the first ones (`_PrefetchDataFetcher` in loops/fetchers.py)."""
    iter(fetcher)
    deadline = time.monotonic() + SKIP_SECONDS
    for skipped in range(count):
        if time.monotonic() > deadline:
            say(
                f"warning: skipping is too slow, so this epoch repeats {count - skipped} batches; use a stateful loader"
            )
            fetcher.fetched += count - skipped
            return
        next(fetcher, None)
