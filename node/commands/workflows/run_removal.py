"""Applies `spore rm --history` and `--finished` to each run that a pattern matches."""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any

from node.agent.maintenance.trash import glob_matches
from node.base.ipc.client import Client
from node.base.ipc.errors import CommandError
from node.base.render.text import Fields
from protocol.errors import Code, SporeError, reason_of
from protocol.fleet import WATCH_KIND
from protocol.retention.cleanup import Request
from protocol.streams.summary import short_name


class ClusterRuns:
    """The runs and watched directories that an agent knows. The caller must `close` it. Raises CommandError."""

    def __init__(self, directory: Path, with_deleted: bool) -> None:
        self._client = Client(directory)
        self.close = self._client.close
        rows = [*self._client.rows("matching", pattern=f"{WATCH_KIND}/")]
        if with_deleted:
            rows += self._client.rows("trash", pattern=f"{WATCH_KIND}/")
        self.names = sorted({row["name"].split("/")[1] for row in rows if "name" in row})

    def remove(self, name: str, request: Request) -> Any:
        return self._client.ask("rm_run", name=name, **asdict(request))


def matching(names: Iterable[str], pattern: str) -> list[str]:
    """Return the runs that a name or a glob selects. Raises CommandError if there is none."""
    matches = [name for name in names if glob_matches(short_name(pattern), name)]
    if not matches:
        raise CommandError(f"no run matches {pattern}; `spore runs` lists the runs", code=Code.NOT_FOUND)
    return matches


def remove_each(remove: Callable[[str, Request], Any], names: Sequence[str], request: Request) -> list[Fields]:
    """Return a `RemovedRun` for each selected run. Among several runs, one that is refused does not stop the others."""
    rows = []
    for name in names:
        try:
            rows += remove(name, request)
        except SporeError as error:
            if names == [name]:
                raise
            rows += [
                {"name": name, "snapshots": {}, "kept": {}, "remaining": [{"name": name, "why": reason_of(error)}]}
            ]
    return rows
