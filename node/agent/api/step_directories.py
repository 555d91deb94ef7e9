"""Treats a *step directory*, such as `saves/step_5`, as one directory although each of its files is an artifact.

A user's kind stores such a directory file by file, because several hosts may fill it. It may still be one trainer's
save, which programs download and wait for by the directory's name.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress
from glob import escape
from posixpath import dirname
from typing import TYPE_CHECKING

from blake3 import blake3

from node.agent.api import responses as r
from node.agent.api.extent_reader import Block
from node.agent.api.lookup import best_matches, is_whole, is_within_reach
from node.agent.api.permissions import require_readable
from node.agent.api.resumable import may_be_shard, step_directory_of
from node.agent.api.saves import ReadExtents, SharedFile, directory_of
from node.agent.api.snapshots import newest_record, reads_as_directory, visible_artifacts
from node.base.ipc.errors import ApiError, as_api_error
from node.base.ipc.folder_names import record_name
from node.ingest.root.checkpoints.matcher import is_named_like_a_save
from node.saves.names import may_be_save
from protocol import shell
from protocol.composites import artifact_name
from protocol.errors import Code
from protocol.names import called, is_composite, is_folder
from protocol.values import Record
from storage.portable.walk import walk
from storage.snapshots.entries import Entry

if TYPE_CHECKING:
    from node.agent.agent import Agent

Files = dict[str, Record]  # by their paths inside the directory


def may_be_step_directory(agent: Agent, name: str) -> bool:
    """Whether a name is that of a step, and no artifact has it."""
    if not is_named_like_a_save(name.rpartition("/")[2]):
        return False
    return newest_record(agent, record_name(agent.manifest, called(name))) is None


async def files_of_step(agent: Agent, name: str) -> Files:
    """Return the newest version of each artifact in a step directory. Any other name has none."""
    if not may_be_step_directory(agent, name):
        return {}
    prefix = f"{called(name)}/"
    records = [listed.record async for page in visible_artifacts(agent, f"{escape(prefix)}*") for listed in page]
    return {called(record.name).removeprefix(prefix): record for record in records if is_whole(agent, record)}


async def written_files(agent: Agent, path: str, kind: str) -> list[str]:
    """List the files of a kind in a directory of the root, whether or not they are ingested. Raises ApiError."""
    watcher = agent.ingestor.watcher
    if watcher is None or not {"", ".."}.isdisjoint(path.split("/")):
        return []
    entries = walk(agent.store.root / path)
    files = []
    with as_api_error(OSError), suppress(FileNotFoundError):
        files = await asyncio.to_thread(lambda: [file for file, entry in entries if entry.is_file()])
    return [file for file in files if watcher.watches(f"{path}/{file}", kind)]


def digest_of(files: Files) -> str:
    """Return a digest that changes with any of the files."""
    listing = sorted((path, record.digest) for path, record in files.items())
    return blake3(repr(listing).encode()).hexdigest()


async def newest_artifact_or_step(agent: Agent, glob: str) -> str:
    """Like `newest_matching`, but return a step directory in place of one of its shards."""
    matches = await best_matches(agent, glob, with_steps=True)
    steps = [step_directory_of(agent.fleet, record, glob) for record in matches]
    folders = [record for record in matches if reads_as_directory(record)]
    saves_folders = {dirname(called(record.name)) for record in folders}
    unreachable = []
    for at, (record, step) in enumerate(zip(matches, steps, strict=True)):
        files = await files_of_step(agent, step)
        if step and not await _is_usable(agent, step, files, steps[at + 1 :], saves_folders):
            continue
        name = step or artifact_name(record.name)
        if all(is_within_reach(agent, each) for each in files.values() or [record]):
            return name
        unreachable.append(name)
    return unreachable[0] if unreachable else steps[0]


async def _is_usable(agent: Agent, step: str, files: Files, older: list[str], saves_folders: set[str]) -> bool:
    """Whether to prefer a step directory to older matches. `saves_folders` contain the matching directory artifacts."""
    is_apart_from_saves = bool(saves_folders) and dirname(step) not in saves_folders
    if is_apart_from_saves and not any(map(may_be_save, files)):
        return False  # such as rollouts
    previous = next((each for each in older if dirname(each) == dirname(step)), "")
    lacks_shards = _shards(files) < _shards(await files_of_step(agent, previous))
    return not lacks_shards  # they may not be written yet


def _shards(files: Files) -> set[str]:
    """Return the files that each save of a run has. An evaluator may add others later."""
    named_like_saves = set(filter(may_be_save, files))
    return named_like_saves or {path for path, record in files.items() if may_be_shard(record)}


async def read_step(
    agent: Agent, reader: ReadExtents, name: str, files: Files, user: int
) -> tuple[r.Get, AsyncIterator[Block]]:
    """Answer a `get` of a step directory with an archive of its files. Raises ApiError."""
    members = {}
    for path, record in files.items():
        if is_composite(record.name) or is_folder(record.name):
            remedy = shell.command("spore", "get", f"{name}/")
            message = f"{name} has a directory artifact or a live file, {path}; `{remedy}` downloads everything"
            raise ApiError(message, code=Code.UNSUPPORTED_FILE)
        await require_readable(agent, record, user)
        entry = Entry(path, stamp=0, type="f", mode=record.mode, mtime_ns=0, extents=((1, 0, record.size),))
        members[path] = SharedFile(entry, host=0, record=record if record.size else None, offset=0)
    facts, blocks = directory_of(reader, name, digest_of(files), members)
    facts["warning"] = f"{name} is stored file by file, and may lack some; if one host writes it, list it in `folders`"
    return facts, blocks
