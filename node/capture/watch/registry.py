"""Persists the watches of a node in `watches.json`, with all directories that it was pointed at."""

import asyncio
import json
import os
from collections.abc import Iterable
from dataclasses import dataclass, field, fields
from pathlib import Path
from typing import TYPE_CHECKING, Any

from node.base.host.atomic_files import replace_file
from node.base.ipc.errors import ApiError
from protocol.effects import Report
from protocol.errors import NO_REASON, Code, Reason, SporeError
from storage.errors import storage_errors

if TYPE_CHECKING:
    from node.context.context import AgentContext

FILE_NAME = "watches.json"
INACTIVE_MAX = 256  # the oldest is forgotten; watching it again then needs `spore restore` first

# The directories that `spore safe` walks; None marks a forgotten one. Each has the names of its streams. After a
# restore of only some paths, which has no registration, a name has the snapshot and the time of that restore.
Places = dict[str, dict[str, tuple[str, int]] | None]


class RegistryError(SporeError):
    code = Code.DATA_DAMAGED


@dataclass
class Registration:
    """A directory that is watched, was watched, or was restored."""

    name: str
    path: str  # absolute, without symlinks
    user: int = 0  # whose rights limit what is read; 0 for root and the agent's user
    active: bool = False
    keep_last: int = 0
    id: str = field(default_factory=lambda: os.urandom(8).hex())  # in the record of each snapshot that it writes
    parent: str = ""  # the snapshot that was restored into it
    line: str = ""  # of that snapshot
    generation: int = 0  # the snapshots of a higher one count as newer; see `protocol.streams.order`
    restored_ns: int = 0  # when `spore restore` finished writing it
    identity: list[int] = field(default_factory=list)  # the directory's device and inode at the last snapshot
    job: dict[str, Any] | None = None  # see `protocol.shares.records.Job`; its checkpoints become shares
    series: str = ""  # the run below whose name they are stored
    job_ns: int = 0  # when the job began
    is_attempt: bool = False  # `spore run` began the watch
    command: str = ""  # of that attempt; see `protocol.streams.summary.command_of`
    attempt_ms: int = 0  # when that attempt began the watch, and then when it started its command
    checkpoint_globs: list[str] = field(default_factory=list)  # of that attempt's `--checkpoints`
    descent: dict[str, Any] = field(default_factory=dict)  # of its saves; see `protocol.runs.depths.Descent`
    start: str = ""  # the snapshot that its command began with
    expectation: dict[str, Any] = field(default_factory=dict)  # until it has read or saved; see `observation`
    named: list[str] = field(default_factory=list)  # the exclusions that were logged

    def continue_watch(self, old: Registration) -> None:
        """Become active with the options of an earlier watch of the same directory."""
        self.active = True
        self.user = old.user
        self.keep_last = old.keep_last
        self.is_attempt = old.is_attempt
        self.command = old.command
        self.checkpoint_globs = old.checkpoint_globs
        self.job = old.job
        self.series = old.series


class Registry:
    """The registrations of one agent, oldest first. Methods run on the event loop, and only `save` writes the file."""

    def __init__(self, context: AgentContext) -> None:
        self._context = context
        self._saving = asyncio.Lock()
        self.file = context.directory / FILE_NAME
        self.registrations: list[Registration] = []
        self.places: Places = {}
        self.damage = NO_REASON  # why the file could not be read; the node is then not safe

    async def load(self) -> None:
        """Read the file. If it is damaged, log that and start without watches."""
        try:
            self.registrations, self.places = await self._context.in_thread(_read, self.file)
        except RegistryError as error:
            self.damage = Reason(error.code, f"{error}, and restart the agent")
            self._context.report(Report("error", "watch_stalled", f"{self.file} {self.damage}"))

    async def save(self) -> None:
        """Replace the file durably, without the oldest inactive registrations. Raises ApiError and StoreError.

        A damaged file is never overwritten, because it is the only record of which directories should be watched.
        """
        if self.damage:
            raise ApiError(Reason(self.damage.code, f"{self.file} {self.damage}"))
        async with self._saving:
            for oldest in [each for each in self.registrations if not each.active][:-INACTIVE_MAX]:
                self.remove(oldest)
            rows = [vars(each) for each in self.registrations]
            content = json.dumps({"watches": rows, "places": self.places}).encode()
            with storage_errors(f"write {self.file}"):
                await asyncio.to_thread(replace_file, self.file, content)

    def add(self, registration: Registration) -> None:
        """Add a registration as the latest one. If it is already there, it moves to that position."""
        self.remove(registration)
        self.registrations.append(registration)
        self.add_place(registration.path, registration.name)

    def add_place(self, path: str, name: str, snapshot: str = "", restored_ns: int = 0) -> None:
        streams = self.places[path] = self.places.get(path) or {}
        if name:
            streams[name] = (snapshot, restored_ns)

    def remove(self, registration: Registration) -> None:
        self.registrations = [each for each in self.registrations if each is not registration]

    def supersede(self, registration: Registration) -> None:
        """Add a registration in place of all earlier ones with the same name and directory."""
        key = (registration.name, registration.path)
        others = [each for each in self.registrations if (each.name, each.path) != key]
        self.registrations = others
        self.add(registration)

    def registrations_of(self, places: Iterable[str]) -> list[Registration]:
        """Return the registrations of some places, latest first. Those that the file lacks are made up."""
        wanted = set(places)
        known = [each for each in reversed(self.registrations) if each.path in wanted]
        registered = {(each.path, each.name) for each in known}
        for path in wanted:
            for name, (snapshot, restored_ns) in (self.places[path] or {}).items():
                if snapshot or (path, name) not in registered:
                    known.append(Registration(name, path, parent=snapshot, restored_ns=restored_ns))
        return known

    def latest_by_path(self, name: str) -> dict[str, Registration]:
        """Return the latest registration of each directory that has had a name."""
        return {each.path: each for each in self.registrations if each.name == name}


def read_registrations(file: Path) -> list[Registration]:
    """Parse a registry, ignoring the fields that a newer release has added. Raises RegistryError."""
    return _read(file)[0]


def read_places(file: Path) -> Places:
    """Raises RegistryError."""
    return _read(file)[1]


def _read(file: Path) -> tuple[list[Registration], Places]:
    known_fields = {each.name for each in fields(Registration)}
    try:
        registrations = []
        content = json.loads(file.read_bytes())
        for row in content["watches"]:
            values = {key: row[key] for key in row.keys() & known_fields}
            registrations.append(Registration(**values))
        return registrations, {each.path: {} for each in registrations} | content.get("places", {})
    except FileNotFoundError:
        return [], {}
    except (OSError, ValueError, TypeError, KeyError, AttributeError) as error:
        raise RegistryError(f"cannot be read ({error}), so no directory is watched; repair or delete it") from error
