"""Stores what the ranks of a job have saved under one name, and brings back what one rank needs of it.

If rank 0 sees every file, it stores an ordinary artifact. Otherwise each host stores its own share through its own
agent. The files are sent to rank 0 first if a host has no agent that can store shares, or if other nodes must publish
the checkpoint at a path.

An ordinary artifact is a copy. If the agent's disk is short of space, the agent holds the checkpoint by hard links
instead. A directory then becomes a single share if its policy allows that, because a share can be held on any volume.
"""

from __future__ import annotations

import json
import logging
import secrets
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from spore import api
from spore.connection import NO_DEADLINE, Connection, Location, ask, call, node_folder, pause
from spore.databases import digest
from spore.hooks.gathering import File, files_in, gather
from spore.hooks.leftovers import dated, note_stored, without_leftovers
from spore.hooks.ranks import Ranks
from spore.portable.destination import new_folder
from spore.portable.errors import FileError
from spore.portable.framing import REQUEST_BYTES_MAX
from spore.portable.shares import Download, clashes, needs_of
from spore.portable.sources import Archive
from spore.portable.walk import files_below, ignore_error, walk
from spore.upload import hold
from spore.values import JsonObject

RECORDS_SECONDS = 20.0  # for the other hosts' records to reach the first; that usually takes a fraction of a second
POLL_SECONDS = 0.05
COPIED_BYTES_MAX = 64 << 20  # a smaller checkpoint is always copied
COPY_FACTOR = 4  # a copy needs this many times its size free: the trainer may keep three more saves
OF_RANK = ".spore-rank-{}"  # the directory with one rank's file, if the ranks save files and not a directory

LOGGER = logging.getLogger("spore")


class _View(NamedTuple):
    """The files at the path that one rank has saved."""

    path: Path
    inode: int
    files: dict[str, File]  # a single file has the path ""


def store(ranks: Ranks, path: Path, name: str, put: Callable[[], api.Saved], directory: Location | None) -> api.Saved:
    """Store a checkpoint as `name`, which begins with its kind. `put` stores an ordinary artifact on rank 0."""

    def store_whole() -> api.Saved:
        return _without_copy(ranks.count, path, name, directory) or put()

    if ranks.count == 1:
        return store_whole()
    try:
        return _store(ranks, path, name, store_whole, directory)
    finally:
        note_stored(name)


def _without_copy(world: int, path: Path, name: str, directory: Location | None) -> api.Saved | None:
    """Store a checkpoint by hard links, if its copy could take the trainer's space. Otherwise None."""
    with suppress(api.SporeError, OSError):  # the caller's put then succeeds or reports the cause
        inside = [path / file for file in files_below(path, ignore_error)]
        files = [each for each in (path, *inside) if each.is_file()]
        size = sum(each.stat().st_size for each in files)
        if size <= COPIED_BYTES_MAX:
            return None
        here = ask(directory, "share_host", name=name)
        free_bytes = here["free_bytes"]
        is_ample = free_bytes is None or free_bytes >= COPY_FACTOR * size
        if is_ample and here["device"] != path.stat().st_dev:  # the trainer's own volume may have a hidden quota
            return None
        may_share = path.is_dir() and not is_ample
        if may_share and not here["in_one_piece"]:
            return _as_one_share(world, path, name, here["node"], directory)
        kind, _, artifact = name.partition("/")
        if (saved := hold(path, kind, artifact, directory)) is not None:
            return saved if saved.name == name else None
        if may_share and free_bytes < size + COPIED_BYTES_MAX:
            saved = _as_one_share(world, path, name, here["node"], directory)
            LOGGER.warning("spore: no node publishes %s, because the agent's root has no space for its copy", name)
            return saved
    return None


def _as_one_share(world: int, path: Path, name: str, node: str, directory: Location | None) -> api.Saved:
    """Store a directory as the share of all ranks."""
    save, inode = secrets.token_hex(8), _inode_of(path)
    job = {"id": save, "host": 0, "hosts": 1, "ranks": list(range(world)), "world": world, "nodes": [node]}
    terms = {"job": job, "save": save}
    try:
        _share_in_place({"name": name, "path": path, "inode": inode, "as_is": True, **terms}, directory)
    except api.NotFound:
        call(directory, lambda agent: _send(agent, name, Archive(path), terms), NO_DEADLINE)
    return _whole(name, save, directory)


def _store(ranks: Ranks, path: Path, name: str, put: Callable[[], api.Saved], directory: Location | None) -> api.Saved:
    ranks.each(lambda: None)  # all ranks have finished writing
    views = _views(ranks, path, name)
    if _first_has_all(ranks, views):
        return ranks.first(put)
    nodes, in_one_piece = zip(*ranks.each(lambda: _node(name, directory)))
    if any(in_one_piece) or not all(nodes):
        if not _clash(ranks, views):
            gather(ranks, path, [view.files for view in views])
            return ranks.first(put)
        if not all(nodes):
            raise api.Refused(
                f"the ranks saved different files as {views[0].path.name}, which needs a usable agent on every host; "
                "start one, or save one directory in which each rank's files have names of their own"
            )
        if not ranks.rank:
            LOGGER.warning("spore: no node publishes %s, because its ranks saved different files under one name", name)
    hosts: dict[object, list[int]] = defaultdict(list)
    for rank, view in enumerate(views):
        hosts[nodes[rank], (view.path, view.inode) if view.files else None].append(rank)
    host, own = next((at, group) for at, group in enumerate(hosts.values()) if ranks.rank in group)
    save = ranks.first(lambda: secrets.token_hex(8))
    job = {"id": save, "host": host, "hosts": len(hosts), "ranks": own, "world": ranks.count}
    terms = {"job": {**job, "nodes": [nodes[group[0]] for group in hosts.values()]}, "save": save}
    ranks.each(lambda: _share(name, views[own[0]], terms, directory) if ranks.rank == own[0] else None)
    return ranks.first(lambda: _whole(name, save, directory))


def _inode_of(path: Path) -> int:
    with suppress(FileNotFoundError):
        return path.stat().st_ino
    return 0


def _node(name: str, directory: Location | None) -> tuple[str, bool]:
    """Return this rank's node, or "" if it can use no agent, and whether the name's policy needs one artifact."""
    with suppress(api.NoAgent, api.NotAllowed):
        here = ask(directory, "share_host", name=name)
        return str(here["node"]), here["in_one_piece"]
    return "", False


def _views(ranks: Ranks, path: Path, name: str) -> list[_View]:
    seen = ranks.each(lambda: (path, _inode_of(path), dated(name, files_in(path))))
    current = without_leftovers([(top.name, files) for top, _, files in seen])
    return [_View(top, inode, files) for (top, inode, _), files in zip(seen, current)]


def _first_has_all(ranks: Ranks, views: list[_View]) -> bool:
    """Whether the other ranks have nothing that rank 0 lacks. Equal files need not have equal times."""
    first = views[0]
    if any("" in view.files and view.path.name != first.path.name for view in views):
        return False
    if all(view.files.items() <= first.files.items() for view in views):
        return True
    return all(view.files.keys() <= {""} <= first.files.keys() for view in views) and not _differing(ranks, views)


def _differing(ranks: Ranks, views: list[_View]) -> list[str]:
    """Return the paths at which ranks have different content."""
    versions: dict[str, set[File]] = defaultdict(set)
    for view in views:
        for path, file in view.files.items():
            versions[path].add(file)
    own, suspects = views[ranks.rank], sorted(path for path, files in versions.items() if len(files) > 1)
    hashes = ranks.each(
        lambda: {path: digest(str(own.path / path), "blake2b") for path in suspects if path in own.files}
    )
    return [path for path in suspects if len({each[path] for each in hashes if path in each}) > 1]


def _clash(ranks: Ranks, views: list[_View]) -> bool:
    """Whether one artifact cannot hold the ranks' files, because every rank would resume from the same rank's file."""
    are_files = any("" in view.files for view in views)
    return are_files or ("trainer_state.json" not in views[0].files and bool(_differing(ranks, views)))


def _share(name: str, view: _View, terms: JsonObject, directory: Location | None) -> None:
    """Store one host's share. The agent reads a directory itself if it can, which costs no copy."""
    if view.files and "" not in view.files:
        with suppress(api.NotFound):
            if chosen := _files_argument(view):
                _share_in_place({"name": name, "path": view.path, "inode": view.inode, **chosen, **terms}, directory)
                return
    with TemporaryDirectory(prefix="spore-share-") as links:
        own_file = f"{OF_RANK.format(terms['job']['ranks'][0])}/{view.path.name}"
        for path in view.files:
            link = Path(links, path or own_file)
            link.parent.mkdir(parents=True, exist_ok=True)
            link.symlink_to(view.path / path)
        links_max = len(view.files) + 1
        call(directory, lambda agent: _send(agent, name, Archive(Path(links), links_max), terms), NO_DEADLINE)


def _files_argument(view: _View) -> JsonObject:
    """Return the argument of `share` that selects a view's files. It is empty if they do not fit into a request."""
    paths = sorted(view.files)
    if len(json.dumps(paths)) <= REQUEST_BYTES_MAX:
        return {"files": paths}
    present = {path for path, entry in walk(view.path, ignore_error) if entry.is_file()}
    return {"as_is": True} if present == view.files.keys() else {}


def _share_in_place(request: JsonObject, directory: Location | None) -> None:
    call(directory, lambda agent: agent.ask("share", **request), NO_DEADLINE)  # hashing has no time limit


def _send(agent: Connection, name: str, archive: Archive, terms: JsonObject) -> None:
    kind, _, below = name.partition("/")
    agent.request(
        "put", {"kind": kind, "name": below, "size": archive.size, "folder": True, "share": json.dumps(terms)}
    )
    for block in archive.blocks():
        agent.send(block)
    agent.receive()


def _whole(name: str, job: str, directory: Location | None) -> api.Saved:
    until = time.monotonic() + RECORDS_SECONDS
    while True:
        row = next((row for row in ask(directory, "saves", name=name) if row["job"] == job), None)
        if row is not None and row["whole"]:
            return api.Saved(name, name.partition("/")[0], row["digest"], row["size"], row["copies"] + 1)
        if time.monotonic() > until:
            why = "each host has stored its share, but their agents have not heard from each other"
            raise api.TimedOut(f"{name} is not whole yet: {why}; see `spore peers`")
        pause(POLL_SECONDS)


def save_of(artifact: api.Artifact | api.Saved, directory: Location | None) -> JsonObject | None:
    """Describe a version that consists of shares. Returns None for an ordinary artifact."""
    saves = ask(directory, "saves", name=artifact.name)
    return next((row for row in saves if row["digest"] == artifact.digest), None)


def fetch(save: JsonObject, ranks: Ranks, whole: bool, below: Path, directory: Location | None) -> Path:
    """Download what this rank needs of a save, unless a rank of its host has done so. Return the path to load."""
    name, same = str(save["name"]), save["world"] == ranks.count
    rows = ask(directory, "save_files", name=name, version=save["digest"])
    own = [row for row in rows if same and ranks.rank in row["ranks"]]
    host, per_rank = own[0]["host"] if own else -1, all(row["path"].startswith(OF_RANK[:-2]) for row in rows)
    if not same and (per_rank or clashes(rows)):
        raise api.Refused(
            f"each host saved a file of its own in {name}, so it needs {save['world']} ranks and not {ranks.count}; "
            "`spore get` fetches all of them"
        )
    rows = (own or rows[:1]) if per_rank else rows
    needs = needs_of(rows, host, same and not whole)
    path = below / f"{'all' if whole or not same else 'host'}-{host + 1}" / name.rpartition("/")[2]

    def blocks(request: str, arguments: JsonObject) -> Iterator[memoryview]:
        with closing(Connection(node_folder(directory), NO_DEADLINE)) as agent:
            agent.ask(request, **arguments)
            yield from agent.blocks()

    if not path.exists():
        path.parent.mkdir(parents=True, exist_ok=True)
        download = Download(blocks, name, save["digest"], max(0, host))
        try:
            with new_folder(path) as temp_folder:
                download.whole(needs.whole.values(), temp_folder)
                download.sparse(needs, temp_folder, temp_folder.joinpath)
                if needs.is_partial:
                    download.mark_partial(temp_folder)
        except FileError as error:
            raise api.Damaged(f"{name}: {error}", code=error.code) from None
    return path / str(rows[0]["path"]) if per_rank else path
