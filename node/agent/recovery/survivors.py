"""Protects and adopts the assembled replicas that have outlived their store (`protocol.retention.survivors`)."""

import asyncio
import json
from contextlib import suppress
from typing import TYPE_CHECKING

from node.replicas.directories import replica_notes as directory_notes
from node.replicas.live import replica_notes as file_notes
from node.replicas.note_files import NoteFiles
from node.streams.writer import discard_unused, wal_space
from protocol.errors import NO_REASON, SporeError, reason_of
from protocol.events import Adopt
from protocol.retention.survivors import Standing, judge, version_for
from protocol.values import NO_DIGEST, Record
from storage import presence
from storage.manifest.manifest import ManifestFailedError

if TYPE_CHECKING:
    from node.base.ipc.json_types.commands import AdoptionRow
    from node.context.context import AgentContext
    from node.replicas.directories.replicas import DirectoryReplicas
    from node.replicas.live.replicas import Replicas

FACT = "survivors"  # their names, as a JSON list
POLL_SECONDS = 1.0
REST_FACTOR = 10  # a pass is followed by a rest of this many times its duration


class Survivors:
    """Call `open` before the notes are loaded, and `follow` as a task."""

    def __init__(self, context: AgentContext, files: Replicas, directories: DirectoryReplicas) -> None:
        self._context = context
        self._files = files
        self._directories = directories
        self._names: set[str] = set()
        files.frozen = directories.frozen = self._names
        self.only_copies: set[str] = set()

    async def open(self, *, is_new_store: bool) -> None:
        context = self._context
        self._names.update(json.loads(context.manifest.fact(FACT) or "[]"))
        for folder in (file_notes.NOTES_FOLDER, directory_notes.NOTES_FOLDER):
            notes = NoteFiles(context.store.own / folder, context.store.spare_notes)
            self._names.update(await asyncio.to_thread(notes.reconcile, is_new_store=is_new_store))
        await self._save()

    async def _save(self) -> None:
        text = json.dumps(sorted(self._names)) if self._names else None
        if text != self._context.manifest.fact(FACT):
            with suppress(ManifestFailedError):  # an agent must start on a full disk
                await self._context.manifest.set_fact(FACT, text)

    def paths(self) -> list[str]:
        return [note.path for note in map(self._note_of, self._names) if note]

    def _note_of(self, name: str) -> file_notes.Note | directory_notes.Note | None:
        return self._files.files.notes.get(name) or self._directories.trees.notes.get(name)

    async def follow(self) -> None:
        loop = self._context.loop
        while self._names:
            began = loop.time()
            self._files.catch_up()
            await self.adopt(Standing.IN_THE_WAY)
            await self._save()
            await asyncio.sleep(max(POLL_SECONDS, REST_FACTOR * (loop.time() - began)))

    async def adopt(self, *standings: Standing) -> list[AdoptionRow]:
        """Store the survivors that have one of these standings, and release those that need no protection."""
        core = self._context.core
        rows = []
        for name in sorted(self._names):
            await asyncio.sleep(0)
            standing = Standing.REPLACEABLE
            note = self._note_of(name)
            if note is not None and await asyncio.to_thread(presence.may_exist, self._context.store.root / note.path):
                state = Record(name, note.hlc, note.origin, NO_DIGEST, NO_DIGEST, 0)
                standing = judge(core.streams, name, note.hlc, is_wanted=core.policy.wants(state))
                if standing in standings:
                    rows.append(await self._adopt(state))
            self.only_copies.discard(name)
            if standing is Standing.REPLACEABLE:
                self._names.discard(name)
                self._files.refresh_soon(name)
                self._directories.refresh_soon(name)
            elif standing is not Standing.ARRIVING:
                self.only_copies.add(name)
        return rows

    async def _adopt(self, state: Record) -> AdoptionRow:
        context = self._context
        name = state.name
        row: AdoptionRow = {"name": name, "origin": state.origin, "size": 0, "copies": 0, "why": NO_REASON, "newer": ""}
        replicas = self._files.files if name in self._files.files.notes else self._directories.trees
        try:
            await wal_space(context)
            copy = await asyncio.to_thread(replicas.copy_to_store, name)
        except SporeError as error:
            return {**row, "why": reason_of(error)}
        try:
            content = Record(name, state.hlc, state.origin, copy.digest, copy.blake3, copy.size, copy.mode)
            if version := version_for(context.core.streams, content):
                answer = await context.ask(lambda number: Adopt(number, version, copy.source))
                row = {**row, "size": copy.size, "copies": int(not answer.error), "why": answer.error}
        finally:
            await discard_unused(context, copy)
        return row
