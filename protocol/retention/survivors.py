"""Decides about a *survivor*: an assembled replica that has outlived the store with its content.

It may be the only copy of its state, so nothing may replace it until that state, or one that continues it, is stored.
A user can adopt it as a whole version that directly follows its state. That happens unasked if another machine has
taken the writer's name, because the new machine's data needs the survivor's path.
"""

from dataclasses import replace
from enum import Enum, auto

from protocol.clock import modified_ns
from protocol.composites import is_index
from protocol.fleet import WATCH_KIND
from protocol.names import called, folder_name, is_composite, name_apart
from protocol.replication.lookups import whole_versions
from protocol.retention.versions.conflicts import set_apart
from protocol.retention.versions.lineage import LINEAGE, NOTE, PAGES, SESSION, UNSEEN, descends, kept_label
from protocol.streams.marks import SOURCE, is_directory
from protocol.streams.view import StreamView
from protocol.values import MODIFIED, OPEN_MARK, SNAPSHOT_MARK, STREAMED_MARK, Hlc, Record, State, sorted_meta

INHERITED_META = (LINEAGE, UNSEEN, SESSION, NOTE, SOURCE, "umask")


class Standing(Enum):
    REPLACEABLE = auto()  # its data is stored, or was deleted
    ARRIVING = auto()  # a live node has its data, and this node is fetching that
    ONLY_COPY = auto()
    IN_THE_WAY = auto()  # the only copy, at a path that a successor's data needs


def states_since(view: StreamView, name: str, hlc: Hlc) -> list[Record]:
    """Return a name's versions and snapshots from a timestamp on, oldest first."""
    ctx = view.ctx
    states = (*view.snapshots(name), *whole_versions(ctx, name))
    live = (state for state in states if state.hlc >= hlc and state.state is State.LIVE and not ctx.deleted(state))
    return sorted(live, key=lambda state: state.order)


def judge(view: StreamView, name: str, hlc: Hlc, *, is_wanted: bool) -> Standing:
    """Judge the survivor with the state at `hlc`. Holdings count only after a comparison with the peers."""
    states = states_since(view, name, hlc)
    if not states:
        return Standing.REPLACEABLE
    labelled = states_since(view, name_apart(name, kept_label(states[0])), hlc)
    kept = [state for state in labelled if state.origin == states[0].origin]  # two hosts can have one label
    continuing = [state for state in states if _continues(state, states[0])]
    contents = list(filter(None, map(view.content_records, continuing + kept)))
    if any(all(view.ctx.holds(record.digest) for record in records) for records in contents):
        return Standing.REPLACEABLE
    if not view.is_up_to_date():
        return Standing.ONLY_COPY
    has_successor = continuing != states
    if any(all(_has_live_holder(view, record) for record in records) for records in contents):
        return Standing.ARRIVING if is_wanted and not has_successor else Standing.REPLACEABLE
    return Standing.IN_THE_WAY if has_successor else Standing.ONLY_COPY


def is_covered(view: StreamView, part: Record) -> bool:
    """Whether a live node has a later whole version that continues a lost part's snapshot, such as a survivor's."""
    if not is_composite(part.name) or part.kind == WATCH_KIND:
        return False
    name = called(part.name)
    for state in states_since(view, name, part.hlc)[:1]:
        for each in (name, name_apart(name, kept_label(state))):
            versions = whole_versions(view.ctx, each)
            later = (version for version in versions if version.hlc > state.hlc and _continues(version, state))
            if any(_has_live_holder(view, version) for version in later):
                return True
    return False


def _continues(newer: Record, state: Record) -> bool:
    return newer.origin == state.origin and descends(newer, state)


def _has_live_holder(view: StreamView, record: Record) -> bool:
    working = view.members.live.working_stores()
    return any(held.store in working for held in view.backlog.copies_of(record.digest))


def version_for(view: StreamView, content: Record) -> Record | None:
    """Return the version that stores a survivor. `content` has its name, timestamp, origin and bytes.

    Two holders' files of one state may differ in their headers, so the digest chooses the timestamp. The version
    outranks no later state: it becomes a conflict copy instead.
    """
    states = states_since(view, content.name, content.hlc)
    if not states:
        return None
    state = states[0]
    if state.digest == content.digest:
        return state
    meta = {key: value for key, value in state.meta if key in INHERITED_META or not is_index(state.name)}
    meta[MODIFIED] = modified_ns(state)
    if not is_directory(state):
        meta.update([OPEN_MARK if (PAGES, "log") in state.meta else SNAPSHOT_MARK])
    name = folder_name(content.name) if is_directory(state) else content.name
    tombstones = [each.hlc for each in view.ctx.versions(name) if STREAMED_MARK in each.meta]
    step = 1 + content.digest[0]
    version = replace(content, name=name, hlc=content.hlc + step, meta=sorted_meta(meta))
    hlc = max([content.hlc, *tombstones]) + step
    if any(content.hlc < later.hlc <= hlc or not _continues(later, state) for later in states):
        return set_apart(version, kept_label(state))
    return replace(version, hlc=hlc)
