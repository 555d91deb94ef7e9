"""Finds the artifact that a local path or the end of a name refers to, and suggests names that are similar.

All other requests take exact names. Clients send this one after an exact name has failed, and show its result.
"""

import asyncio
import os
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from difflib import SequenceMatcher
from glob import escape
from pathlib import Path

from node.agent.agent import Agent
from node.agent.api import responses as r
from node.agent.api.put_source import source_meta
from node.agent.api.snapshots import is_folder_snapshot, is_plain, newest_record, newest_snapshot, stream_names
from node.base.files.paths import with_parents
from node.base.ipc.folder_names import record_name
from node.base.ipc.routes import Selector, command
from protocol.fleet import BUILT_IN_KINDS, RESERVED_KIND, WATCH_KIND, Kind
from protocol.names import NAME_BYTES_MAX, PEERS_FOLDER, InvalidNameError, called, folder_name, kept_name
from protocol.steps import lowercase_name
from protocol.values import Record

NAMED_MAX = 5  # names in an error message
MATCHES_MAX = 500  # names per search; comparing them takes about 50 ms
LAST = "\U0010ffff"  # sorts after every character of a name
SIMILAR = 0.7  # the least share of matching characters in a suggestion's last part
SEARCHED_MAX = 100_000  # with more artifacts, a full name that is missing is compared only with those beside it


@dataclass(frozen=True)
class ResolveHandler:
    """Handles the `resolve` request."""

    agent: Agent

    @command  # Finds the full name for a path or a suffix. Every other request takes exact names.
    async def resolve(
        self,
        text: Selector,  # what the user typed
        path: str = "",  # that text as an absolute path, with no symlink before its last component
        exists: bool = False,  # the path exists, so a file that is not ingested yet resolves too
    ) -> r.Resolved:
        """Return the full name for what a user typed. `path` is that text as an absolute path, which `exists` or not.

        A known name, even a deleted one, comes first, then a path, then a suffix. Otherwise the name is empty.
        """
        plain, slash = text.rstrip("/"), "/" * text.endswith("/")
        if not plain or len(plain) > NAME_BYTES_MAX or not plain.isprintable():
            return _unresolved([], "")
        if self._newest(plain) or self.agent.manifest.versions(record_name(self.agent.manifest, plain)):
            return self._resolved(text, "name")
        if path.startswith("/") and path.isprintable() and (name := await self._at_path(path, exists)):
            return self._resolved(name if name.endswith("/") else name + slash, "path")
        names = await self._ending_in(plain) or (await self._directories(plain) if slash else [])
        if len(names) == 1:
            return self._resolved(names[0] + slash, "suffix")
        if names:
            others = " and others" * (len(names) > NAMED_MAX)
            return _unresolved(names, f"{text} is ambiguous; use one of {', '.join(names[:NAMED_MAX])}{others}")
        names = await self._similar(plain)
        return _unresolved(names, f"there is no artifact {text}; did you mean {' or '.join(names)}?" if names else "")

    def _newest(self, name: str) -> Record | None:
        return newest_record(self.agent, record_name(self.agent.manifest, name))

    def _resolved(self, name: str, match: str) -> r.Resolved:
        plain = name.rstrip("/")
        snapshot = newest_snapshot(self.agent, plain)
        stream = snapshot is not None and not is_folder_snapshot(snapshot)
        return {"name": plain if stream else name, "match": match, "stream": stream, "names": [], "message": ""}

    def _kinds(self) -> Iterable[Kind]:
        return {**BUILT_IN_KINDS, **{kind.name: kind for kind in self.agent.fleet.kinds}}.values()

    def _name_in(self, kind: Kind, path: str) -> str:
        return f"{kind.name}/{self.agent.node}/{path}" if kind.namespace == "node" else f"{kind.name}/{path}"

    def _name_in_root(self, kind: Kind, path: str) -> str:
        with suppress(InvalidNameError):
            group = self.agent.ingestor.group
            folder = called(group.name_of(kind.name, f"{path}/"))
            return folder if self._newest(folder) else group.name_of(kind.name, path)
        return self._name_in(kind, path)

    # --- paths ---

    async def _at_path(self, path: str, exists: bool) -> str:
        """Return the name of a watched directory, of a path in the root, or of the artifact put from a path."""
        for name, watch in self.agent.watches.active.items():
            if watch.registration.path == path:
                return f"{WATCH_KIND}/{name}"
        root = await asyncio.to_thread(os.path.realpath, self.agent.store.root)
        if path.startswith(f"{root}/") and (name := await self._in_root(path.removeprefix(f"{root}/"), exists)):
            return name
        source = source_meta(Path(path))[0]
        named = (self._newest(self._name_in(kind, Path(path).name)) for kind in self._kinds())
        put = [record for record in named if record is not None and source in record.meta]
        return called(put[0].name) if len(put) == 1 else ""

    async def _in_root(self, below: str, exists: bool) -> str:
        """Return the name of a path in the root. That of a directory with several artifacts ends in a slash."""
        kinds = self._kinds()
        names = [self._name_in_root(kind, below) for kind in kinds]
        watched = self.agent.fleet.kind_of_path(below)
        if below.startswith(f"{PEERS_FOLDER}/"):
            rest = below.removeprefix(f"{PEERS_FOLDER}/")
            names = [rest, *(f"{kind.name}/{rest}" for kind in kinds if kind.namespace == "node")]
        for kind in kinds:
            if kind.replicas and below.startswith(f"{kind.replicas}/"):
                names.append(kind.name + below.removeprefix(kind.replicas))
        names += [kept for name in names if (kept := kept_name(name)) != name]
        expected = self._name_in_root(watched, below) if watched else ""
        known = [name for name in names if self._newest(name) or self._is_in_folder(name)]
        known = known or [f"{name}/" for name in names if await self._matching(f"{escape(name)}/*", 1)]
        if len(known) == 1:
            return known[0]
        is_new = exists and not known  # it may have been written just now
        return expected if is_new or expected in known else ""

    def _is_in_folder(self, name: str) -> bool:
        above = with_parents(name)[:-1]
        return any(newest_record(self.agent, folder_name(each)) for each in above)

    # --- suffixes and suggestions ---

    async def _ending_in(self, suffix: str) -> list[str]:
        """Return the names that end in these whole components.

        Text that begins with a kind looks like a full name. It must then be all of a name except its kind and node.
        """
        if self._looks_full(suffix):
            return [name for kind in self._kinds() if self._newest(name := self._name_in(kind, suffix))]
        return [name for name in await self._matching(f"*/{escape(suffix)}") if name.endswith(f"/{suffix}")]

    def _looks_full(self, text: str) -> bool:
        return "/" in text and self.agent.fleet.kind(text.partition("/")[0]) is not None

    async def _directories(self, suffix: str) -> list[str]:
        """Return up to `NAMED_MAX` prefixes that end in these components and have artifacts below them."""
        if self._looks_full(f"{suffix}/"):
            prefixes = (self._name_in(kind, suffix) for kind in self._kinds())
            return [prefix for prefix in prefixes if await self._matching(f"{escape(prefix)}/*", 1)]
        found: set[str] = set()
        after, list_artifacts = "", self.agent.manifest.queries.list_artifacts
        while len(found) < NAMED_MAX and (page := await list_artifacts(f"*/{escape(suffix)}/*", limit=1, after=after)):
            record = page[0].record
            prefix = record.name.partition(f"/{suffix}/")[0] + f"/{suffix}"
            visible = called(record.name)
            if record.kind != RESERVED_KIND and f"/{suffix}/" in visible:
                found.add(visible.partition(f"/{suffix}/")[0] + f"/{suffix}")
            after = f"{prefix}/{LAST}"
        return sorted(found)

    async def _matching(self, glob: str, limit: int = MATCHES_MAX) -> list[str]:
        """Return about `limit` visible names that match a glob. One that begins with a star reads all names once."""
        queries, names = self.agent.manifest.queries, set(await stream_names(self.agent, glob, limit=limit))
        for pattern in (glob,) if glob.startswith("*") else (glob, folder_name(glob)):
            after, found = "", 0
            while found < limit:
                page = await queries.list_artifacts(pattern, limit=MATCHES_MAX, after=after)
                plain = [called(each.record.name) for each in page if is_plain(each.record)]
                names.update(plain)
                if len(page) < MATCHES_MAX:
                    break
                after, found = page[-1].record.name, found + len(plain)
        return sorted(names)

    async def _similar(self, text: str) -> list[str]:
        """Return the names that are most like a text. A last part with one typo still has one correct half."""
        folder, _, last = text.rpartition("/")
        head, tail = escape(last[: (len(last) + 1) // 2]), escape(last[len(last) // 2 :])
        is_full = self._looks_full(text)
        globs = [f"{escape(folder)}/{head}*"] if is_full else []
        if not is_full or (await self.agent.manifest.queries.totals()).artifacts <= SEARCHED_MAX:
            globs += [f"*/{head}*", f"*{tail}"]
        names = {name for glob in globs for name in await self._matching(glob)}
        ranked = await asyncio.to_thread(lambda: sorted((-_likeness(text, name), name) for name in names))
        return [name for likeness, name in ranked if likeness][:NAMED_MAX]


def _likeness(text: str, name: str) -> float:
    """Return how much a name is like a text, or 0 if their last parts differ too much."""
    typed, last = lowercase_name(text), lowercase_name(name)
    ratio = SequenceMatcher(None, typed, last).ratio()
    return (
        ratio + SequenceMatcher(None, text, name).quick_ratio() / 10
        if ratio >= SIMILAR or last.startswith(typed)
        else 0
    )


def _unresolved(names: list[str], message: str) -> r.Resolved:
    return {"name": "", "match": "none", "stream": False, "names": names[:NAMED_MAX], "message": message}
