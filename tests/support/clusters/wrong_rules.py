"""Runs an agent in which one rule retires everything, or at random. Use `prefix` as the prefix of its command."""

import random
import runpy
import sys
from collections.abc import Callable
from pkgutil import resolve_name
from typing import Any

from protocol.composites import Retirement
from protocol.streams import pruning

Some = Callable[[Any], list[Any]]  # returns the few that a wrong rule keeps


def _keeps_less(rule: Any, some: Some) -> Any:
    return lambda *arguments, **more: some(rule(*arguments, **more))


def _abandons_history(rule: Any, some: Some) -> Any:
    return lambda view, stream, history: history[1:]


def _all_surplus(rule: Any, some: Some) -> Any:
    return lambda view, head, branches, kept: list(set(branches) - set(some(branches)))


def _retires_epochs(rule: Any, some: Some) -> Any:
    def retire(view: Any, stream: str, epoch: Any, *_: Any, **__: Any) -> Any:
        return pruning.delete_epoch(stream, epoch, dict(some(epoch.indexes.items())))

    return retire


def _retires_at_the_end(rule: Any, some: Some) -> Any:
    def declaration(stream: str, epoch: Any, retirement: Retirement) -> Any:
        if retirement.ended:
            kept = pruning.needed_by(dict(some(epoch.indexes.items())))
            retirement = Retirement(pruning.NUMBERS, kept, retirement.through, True)
        return rule(stream, epoch, retirement)

    return declaration


RULES = {
    "protocol.streams.pruning.declaration": _retires_at_the_end,
    "protocol.streams.pruning.retire_foreign": _retires_epochs,
    "protocol.retention.watch_retention.WatchPolicy.explain": _keeps_less,
    "protocol.retention.watch_retention.last_saves": _keeps_less,
    "protocol.retention.watch_retention.last_changes": _keeps_less,
    "protocol.retention.watch_retention.hourly": _keeps_less,
    "protocol.retention.watch_retention.last_complete": _keeps_less,
    "protocol.retention.watch_retention.before_deletion": _keeps_less,
    "protocol.retention.watch_retention.regressions_in": _keeps_less,
    "protocol.retention.keeping.choose": _keeps_less,
    "protocol.retention.upkeep.suspects_among": _keeps_less,
    "protocol.retention.upkeep.abandoned": _abandons_history,
    "protocol.retention.upkeep.surplus_among": _all_surplus,
}


def prefix(rule: str, kept_share: float) -> tuple[str, ...]:
    return sys.executable, "-m", __name__, rule, str(kept_share)


def _main() -> None:
    _, rule, kept_share, _, _, *sys.argv = sys.argv
    chance = random.Random(rule)

    def some(items: Any) -> list[Any]:
        return [each for each in items if chance.random() < float(kept_share)]

    owner, _, name = rule.rpartition(".")
    setattr(resolve_name(owner), name, RULES[rule](resolve_name(rule), some))
    runpy.run_module(sys.argv[0], run_name="__main__")


if __name__ == "__main__":
    _main()
