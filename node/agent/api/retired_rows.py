"""Describes retired snapshots and finds their parts, for an agent and for `--store`."""

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, cast

from node.agent.api.stream_rows import StreamRows
from protocol.composites import position_of
from protocol.names import called
from protocol.retention.retired import Recoverable
from protocol.steps import step_of
from protocol.streams.trash import top_of
from protocol.streams.view import StreamView
from protocol.values import Record

if TYPE_CHECKING:
    from node.base.ipc.json_types.runs import RetiredRow


def retired_rows(view: StreamView, found: list[Recoverable], copies: Callable[[Record], int]) -> list[RetiredRow]:
    rows = []
    for each in found:
        count = min(map(copies, each.records)) * each.is_whole
        described = {
            **StreamRows(view, lambda index: False).snapshot(each.index),
            "rule": "retired",
            "kept": "in the trash",
            "kept_until": None,
            "hold": "",
            "available": count > 0,
            "was_stored": True,
        }
        row = cast("RetiredRow", described)
        row |= {"snapshot": each.id, "copies": count}
        if (save := each.save) is not None:
            path = save.name.removeprefix(f"{top_of(save.name)}/")
            row |= {"checkpoint": path, "step": step_of(path), "bytes": save.size, "hosts": save.terms.hosts}
            row["files"] = sum(share.files for share in save.shares.values())
            row["shares"] = [str(position_of(index.name)) for index in save.indexes.values()]
            row["with_saves"] = [other.id for other in with_its_step(each, found)]
        rows.append(row)
    return rows


def with_its_step(meant: Recoverable, found: Iterable[Recoverable]) -> list[Recoverable]:
    """Return a snapshot, or a save followed by the other directories of its checkpoint."""
    by_name = {called(meant.index.name): meant}
    for each in found:
        if each.checkpoint == meant.checkpoint:
            by_name.setdefault(called(each.index.name), each)
    return list(by_name.values())
