"""Recognizes the versions whose file this node may have deleted by itself (see retention/originals.py).

Such a version is never deleted because its path is empty, and a later file at that path does not succeed it. The answer
does not depend on the disk or on the manifest's files, so a crash during a deletion cannot change it.

    spore/originals/NODE/KIND   meta through: the node may have deleted its files that were written by this time, in
                                Unix ms. The record outlasts a change of the setting or of the clock.
"""

from math import inf

from protocol.clock import is_written_by, version_ms
from protocol.context import Context
from protocol.events import Declare
from protocol.names import LOG_OR_DATABASE, RESERVED_KIND
from protocol.replication.user_files import IN_ROOT_MARK
from protocol.values import Record, number_in

THROUGH = "through"
_NOT_PLAIN = frozenset({"open", "appended", "link", "snapshot", "rows"})  # the meta fields of logs, links and databases


def is_plain(state: Record) -> bool:
    """Whether a program wrote a file or a directory in the root, and it is no database, log or symlink."""
    has_plain_marks = IN_ROOT_MARK in state.meta and _NOT_PLAIN.isdisjoint(dict(state.meta))
    return has_plain_marks and not LOG_OR_DATABASE.search(state.name)


def age_limit_ms(ctx: Context, version: Record) -> float:
    """Return the `delete_originals_after` of a version. It is infinite without that setting, and on other nodes."""
    kind = ctx.kind(version.name) if version.origin == ctx.node else None
    if kind is None or kind.delete_originals_after_seconds is None:
        return inf
    return kind.delete_originals_after_seconds * 1000


def is_aged(ctx: Context, version: Record) -> bool:
    return is_written_by(version, ctx.now_ms - age_limit_ms(ctx, version))


def is_declared(ctx: Context, version: Record) -> bool:
    """Whether the control record of a version's origin allows the deletion of its file."""
    declared = ctx.current(_record_name(version))
    return declared is not None and is_written_by(version, number_in(declared.meta, THROUGH, 0))


def declaration(version: Record) -> Declare:
    return Declare(0, _record_name(version), ((THROUGH, version_ms(version)),))


def may_be_deleted(ctx: Context, version: Record) -> bool:
    """Whether this node may have deleted the file of a version. Its age counts too, because a rejoin clears records."""
    is_own_file = version.origin == ctx.node and is_plain(version)
    return is_own_file and (is_aged(ctx, version) or is_declared(ctx, version))


def _record_name(version: Record) -> str:
    return f"{RESERVED_KIND}/originals/{version.origin}/{version.kind}"
