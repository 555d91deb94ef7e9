"""The effects about a shared root: our mark in it, the marks of others, and files that mates have published."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING

from protocol.effects import ClaimFiles, Index, LookForMark, Mark, Report
from protocol.events import Indexed, MarkSeen
from protocol.values import Place
from storage.errors import StoreError

if TYPE_CHECKING:
    from node.runtime.context import Core

INDEX_SECONDS = 3.0  # between looks for a file that a mate has published
INDEX_LOOKS = 25  # together longer than an NFS client keeps what it knows of a folder


def perform(core: Core, effect: Mark | LookForMark | ClaimFiles | Index) -> None:
    match effect:
        case Mark():
            core.spawn(_mark(core, effect))
        case LookForMark():
            core.spawn(_look_for_mark(core, effect))
        case ClaimFiles():
            core.depot.mates.share()
        case Index():
            core.spawn(_index(core, effect))


async def _mark(core: Core, effect: Mark) -> None:
    try:
        await core.in_thread(core.depot.mates.mark, effect.nonce)
    except StoreError as problem:  # then mates do not find us, and say so
        core.report(Report("warning", "not_marked", str(problem)))


async def _look_for_mark(core: Core, effect: LookForMark) -> None:
    found = False
    with suppress(StoreError):
        found = await core.in_thread(core.depot.mates.sees_mark, effect.peer, effect.nonce)
    core.post(MarkSeen(effect.peer, effect.nonce, found))


async def _index(core: Core, effect: Index) -> None:
    """What a mate wrote shows here as soon as our client looks again, within a minute at most."""
    place: Place | None = None
    for _ in range(INDEX_LOOKS):
        with suppress(StoreError):
            place = await core.in_thread(core.depot.mates.index, effect.record, effect.path)
        if place is not None:
            break
        await asyncio.sleep(INDEX_SECONDS)
    core.post(Indexed(effect.record, place))
