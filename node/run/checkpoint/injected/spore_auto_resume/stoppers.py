"""Carries early stopping across attempts, also that of a script's own callback, whose state no library saves."""

from __future__ import annotations

import re
from collections.abc import Iterable
from itertools import filterfalse
from typing import Any

from .description import scalars, text

_SETTING = re.compile(r"(patience|threshold|delta|monitor|mode)$")
_COUNT = re.compile(r"wait|count|bad|improv|since|stale")
_POSITION = re.compile(r"(best|last|total|global|current)(_.*)?|(n_|num_)?(step|epoch|eval|call|batch)e?s?(_count.*)?")


class Stoppers:
    """The callbacks of a trainer that stop it early.

    A script that stops for another reason, such as a time limit or a signal, expects the next attempt to continue.
    """

    def __init__(self, callbacks: Iterable[Any]) -> None:
        self._callbacks = [each for each in callbacks if any("patience" in name for name in scalars(each))]
        self._initial = [scalars(each) for each in self._callbacks]

    def settings(self) -> dict[str, str]:
        """Describe the rules by which the callbacks stop."""
        rules = [{name: each[name] for name in filter(_SETTING.search, each)} for each in self._initial]
        return {"early stopping": text(rules)}

    def state(self) -> list[dict[str, Any]]:
        """Return each callback's counts and scores that have changed during the call."""
        states = []
        for callback, initial in zip(self._callbacks, self._initial):
            states.append({name: value for name, value in scalars(callback).items() if value != initial.get(name)})
        return states

    def restore(self, states: list[dict[str, Any]]) -> None:
        """Give the callbacks the result of `state` from an earlier attempt."""
        for callback, state in zip(self._callbacks, states):
            vars(callback).update(state)

    def have_lost_patience(self) -> bool:
        """Whether a count has reached its patience, or Lightning's `EarlyStopping` has noted a stop."""
        for initial, state in zip(self._initial, self.state()):
            patience = next((initial[name] for name in initial if name.endswith("patience")), None)
            names = [name for name, value in (initial | state).items() if type(value) is int]
            names = list(filterfalse(_POSITION.fullmatch, names))
            counts = [state.get(name, 0) for name in list(filter(_COUNT.search, names)) or names]
            has_stopped = state.get("stopped_epoch") or state.get("stopping_reason_message")
            if has_stopped or (isinstance(patience, int) and max(counts, default=0) >= patience):
                return True
        return False
