"""Chooses the artifact name and the kind (a configured category, such as model) of each file given to `spore put`."""

import os
from pathlib import Path

from node.base.ipc.errors import EXIT_USAGE, CommandError
from node.commands.workflows import HOSTS_FILE
from node.commands.workflows.put.sources import Source
from protocol.errors import Code
from storage import presence
from storage.portable.walk import first_files
lazy from node.config import ConfigError, load_fleet
lazy from protocol.fleet import FILE_KIND, Fleet

FILES_MATCHED_MAX = 100  # files of a directory that are matched to find its kind


def name_sources(files: tuple[str, ...], kind: str | None, name: str | None, directory: Path) -> list[Source]:
    if name is not None and len(files) > 1:
        raise CommandError("--name names one file; put the files one at a time, or omit --name", EXIT_USAGE)
    if "-" in files and name is None:
        raise CommandError("standard input has no name; give one with --name", EXIT_USAGE)
    fleet = None if kind is not None else _fleet(directory)
    sources = []
    for file in files:
        path = None if file == "-" else Path(file)
        named = name if name is not None else Path(os.path.abspath(file)).name
        own_kind = _kind_of(path, named, fleet) if fleet else kind or ""
        sources.append(Source(path, own_kind, named, default_name=name is None))
    _reject_duplicate_names(sources)
    return sources


def _fleet(directory: Path) -> Fleet:
    try:
        return load_fleet(directory / HOSTS_FILE)
    except ConfigError as error:
        first = str(error).splitlines()[0]
        message = f"the kinds cannot be read ({first}); pass --kind"
        raise CommandError(message, EXIT_USAGE, code=Code.INVALID_CONFIG) from error


def _kind_of(file: Path | None, name: str, fleet: Fleet) -> str:
    """Return the first kind whose globs match the path or a suffix of it: `/mnt/run7/models/best.pth` is a model.

    A directory that matches no glob gets the kind of its files, if they all have the same one. Anything else gets the
    built-in kind `file`. Standard input is matched by its `name`.
    """
    path = file or Path(name)
    kind = _matching(path, fleet)
    if kind is None and presence.is_dir(path):
        found = {_matching(path / file, fleet) for file in first_files(path, FILES_MATCHED_MAX)} - {None}
        kind = found.pop() if len(found) == 1 else None
    if kind is not None:
        return kind
    if file and not os.path.lexists(path):
        raise CommandError(f"{path} does not exist", EXIT_USAGE, code=Code.FILE_MISSING)
    return FILE_KIND


def _matching(path: Path, fleet: Fleet) -> str | None:
    kind = fleet.kind_of_end(str(path.absolute()))
    return kind.name if kind is not None else None


def _reject_duplicate_names(sources: list[Source]) -> None:
    """Reject two files with the same name, which would silently become two versions of one artifact."""
    seen: dict[tuple[str, str], Source] = {}
    for source in sources:
        other = seen.setdefault((source.kind, source.name), source)
        if other is not source:
            raise CommandError(
                f"{other} and {source} would both be named {source.kind}/{source.name}; put each with its own --name",
                EXIT_USAGE,
            )
