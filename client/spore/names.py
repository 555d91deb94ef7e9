"""Lets calls take an artifact, a local path or the end of a name where the agent expects a full name."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import PurePath
from typing import TypeVar, Union

from spore.connection import Connection
from spore.errors import NotFound
from spore.values import Artifact, Saved

Named = Union[str, PurePath, Artifact, Saved]
Result = TypeVar("Result")


def name_of(name: Named | None) -> str:
    if name is None:
        raise NotFound("there is no artifact to get: spore.newest() returns None when nothing matches")
    return str(name) if isinstance(name, (str, PurePath)) else name.name  # a path's own `name` is only its last part


def by_name(
    name: Named | None, work: Callable[[Connection, str], Result], vouches: bool = False
) -> Callable[[Connection], Result]:
    """Return `work` for a name. If no artifact has that name, the work is repeated with the name that was meant.

    A call that `vouches` for a file's safety must not report on a namesake of a local file.
    """
    text = name_of(name)

    def attempt(agent: Connection) -> Result:
        try:
            return work(agent, text)
        except NotFound as error:
            if not isinstance(name, (str, PurePath)):
                raise
            meant = _resolved(agent, text, error, vouches)
        return work(agent, meant)

    return attempt


def _resolved(agent: Connection, text: str, error: NotFound, vouches: bool) -> str:
    path = os.path.abspath(text)
    path = os.path.join(os.path.realpath(os.path.dirname(path)), os.path.basename(path))
    exists = os.path.lexists(path)
    found = agent.ask("resolve", text=text, path=path, exists=exists)
    if found["message"]:
        raise NotFound(found["message"])
    if found["name"] in ("", text):
        raise error
    if vouches and exists and found["match"] == "suffix":
        raise NotFound(f"the local {text} is not an artifact; spore.put() stores it, or did you mean {found['name']}?")
    return str(found["name"])
