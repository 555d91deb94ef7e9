"""Counts work in calls, so that a test of its growth needs no clock."""

from typing import Any

import pytest


def counted(monkeypatch: pytest.MonkeyPatch, owner: Any, name: str) -> list[tuple[Any, ...]]:
    """Return a list that receives the arguments of each later call of a function."""
    calls: list[tuple[Any, ...]] = []
    function = getattr(owner, name)

    def counting(*arguments: Any, **keywords: Any) -> Any:
        calls.append(arguments)
        return function(*arguments, **keywords)

    monkeypatch.setattr(owner, name, counting)
    return calls
