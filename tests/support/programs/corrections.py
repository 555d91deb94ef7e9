"""The results of users' programs that the last release got wrong, with the upgrade page's words for each."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

from tests.support.programs import users

Program = Callable[[Path, Path], users.Values]


class Correction(NamedTuple):
    """The values that the release got wrong: for each, what the release returned and what this tree returns."""

    program: Program
    quote: str
    values: dict[str, tuple[Any, Any]]


CORRECTIONS: tuple[Correction, ...] = ()
