"""Lets commands take a local path or the end of a name where the agent expects a full name."""

import os
import re
from collections.abc import Callable
from functools import wraps
from glob import escape
from pathlib import Path
from typing import Any, NamedTuple

from node.base.ipc.client import ask
from node.base.ipc.errors import AgentResponseError, CommandError
from node.base.render.text import print_note
from protocol.errors import Code

MISSING = (Code.NOT_FOUND, Code.INVALID_NAME)


class Resolved(NamedTuple):
    """The full name for a text. If there is none, `name` is empty, and `message` suggests any similar names."""

    name: str
    match: str = "name"  # or "path", "suffix" or "none"
    stream: bool = False
    message: str = ""


def resolve(directory: Path, text: str) -> Resolved:
    """Ask the agent for the full name of a text. If the agent refuses the text, it is taken as an exact name."""
    path = os.path.abspath(text)
    path = os.path.join(os.path.realpath(os.path.dirname(path)), os.path.basename(path))
    try:
        answer = ask(directory, "resolve", text=text, path=path, exists=os.path.lexists(path))
    except AgentResponseError:
        return Resolved(text)
    return Resolved(answer["name"], answer["match"], answer["stream"], answer["message"])


def full_name(directory: Path, text: str, error: CommandError, *, vouches: bool = False) -> str:
    """Return the full name for a text that failed with `error`, and show it. Raises `error`, or one with suggestions.

    A command that `vouches` for a file's safety must not report on a namesake of a local file.
    """
    if error.code not in MISSING:
        raise error
    found = resolve(directory, text)
    if found.message:
        raise CommandError(found.message, error.exit_code, code=error.code)
    if found.name in ("", text):
        raise error
    if vouches and found.match == "suffix" and os.path.lexists(text):
        message = f"the local {text} is not an artifact; `spore put` stores it, or did you mean {found.name}?"
        raise CommandError(message, code=Code.NOT_FOUND)
    print_note(f"{text} is {found.name}")
    return found.name


def full_glob(directory: Path, glob: str, error: CommandError) -> str:
    """Return a glob with the full name of its directory, which may be a path or a suffix. Else raises `error`."""
    literal = re.split(r"[*?\[]", glob)[0]
    if literal == glob:
        return escape(full_name(directory, glob, error))
    folder = literal[: literal.rfind("/") + 1]
    found = resolve(directory, folder) if folder and error.code in MISSING else Resolved("")
    if not found.name.endswith("/") or found.name == folder:
        raise error
    print_note(f"{folder} is {found.name}")
    return escape(found.name) + glob.removeprefix(folder)


def takes_short_names(*, vouches: bool = False) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Decorate a command with a `name` argument: if no artifact has that name, repeat it with the full name."""

    def decorate(command: Callable[..., None]) -> Callable[..., None]:
        @wraps(command)
        def run(name: str, directory: Path, **options: Any) -> None:
            try:
                command(name=name, directory=directory, **options)
            except AgentResponseError as error:
                is_glob = options.get("newest")
                full = (
                    full_glob(directory, name, error) if is_glob else full_name(directory, name, error, vouches=vouches)
                )
                command(name=full, directory=directory, **options)

        return run

    return decorate
