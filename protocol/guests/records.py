"""Refuses the records with which a guest could damage, hide or outrank a stream's snapshots without retiring them."""

from protocol.clock import COUNTER_BITS, stamp_ms
from protocol.composites import EPOCH_RECORDS_MAX, index_name, is_index, part_name, position_of
from protocol.gossip.members import Membership
from protocol.names import INDEX_KIND, PART_KIND, RESERVED_KIND, called, is_composite
from protocol.runs import inputs
from protocol.scope import Access, is_guest, stream_of, token_of
from protocol.shares.records import host_of, is_shared
from protocol.streams.lease_record import current_lease
from protocol.streams.summary import short_name
from protocol.streams.trash import Deletion, deleted_stream, deletion_name, top_of
from protocol.streams.view import StreamView
from protocol.values import NodeId, Record, State, number_in

# The metadata that writers increase to outrank each other. A value near the limit of an integer would be final.
COUNTERS = ("generation", "watch_generation", "above", "announced", "save", "change", "trained")
COUNTER_LEAD_MAX = 3_600_000 << COUNTER_BITS  # above the present time; a generation may be a timestamp
COUNTER_STEP_MAX = 1 << 32  # or above the highest known value, which a member with a wrong clock may have set
SAVE_OPEN_MS = 3_600_000  # a host may add files to a whole save for this long


def is_ours(members: Membership, access: Access, node: NodeId) -> bool:
    """Whether a node is a guest of the same token. Those trust each other, and share their history."""
    row = members.guests.get(node)
    return node == access.node or (row is not None and is_guest(row) and token_of(row) == access.scope.token_id)


def refusal(view: StreamView, access: Access, record: Record) -> str:
    """Return why a guest may not create a part, an index or a control record in its scope, or ""."""
    if not (is_composite(record.name) or record.name.startswith(f"{RESERVED_KIND}/")):
        return ""
    if record.state is not State.LIVE or record.conflict_of:
        why = "it may not delete the records of snapshots"
    elif is_composite(record.name):
        why = _overwrite(view, record) or _intrusion(view, record)
    else:
        why = _foreign_deletion(view, access, record) or _foreign_input(access, record)
    why = why or _unbeatable_counter(view, record)
    return why and f"{access.node} is a guest and may not write {record.name}: {why}"


def _overwrite(view: StreamView, record: Record) -> str:
    """Refuse a second record with the number of a part or an index, which would replace the first."""
    stream, position = called(record.name), position_of(record.name)
    for name in (part_name(stream, position), index_name(stream, position)):
        if any(known.key != record.key for known in view.ctx.versions(name)):
            return "that number is in use"
    return ""


def _intrusion(view: StreamView, record: Record) -> str:
    """Refuse a record in the epoch of another writer, in the share of another host, or in a save that is over."""
    stream, epoch = called(record.name), position_of(record.name).epoch
    samples = _samples(view, stream, epoch)
    if any(is_shared(sample) != is_shared(record) for sample in samples):
        return "its epoch has another format"
    if not is_shared(record):
        return "another node writes its epoch" if any(each.origin != record.origin for each in samples) else ""
    if not is_index(record.name):
        return ""  # a save ignores the parts that none of its indexes needs
    save = view.save(stream, epoch)
    replaced = save.indexes.get(host_of(record)) if save is not None else None
    if replaced is not None and replaced.origin != record.origin:
        return "another node wrote this share"
    if save is None or not save.is_whole:
        return ""
    if replaced is None:
        return "the save has all its shares"
    if position_of(record.name).number < position_of(replaced.name).number:
        return ""
    is_over = view.ctx.now_ms - stamp_ms(save.first_stamp) > SAVE_OPEN_MS
    return "the save is over" if is_over or view.epochs(stream)[epoch].holds else ""


def _samples(view: StreamView, stream: str, epoch: str) -> list[Record]:
    """Return a part and an index of an epoch. All records of an epoch have passed this check, so two suffice."""
    first = (view.ctx.catalog.below(f"{kind}/{stream}/{epoch}", 1) for kind in (PART_KIND, INDEX_KIND))
    return [record for records in first for record in records if called(record.name) == stream]


def _foreign_deletion(view: StreamView, access: Access, record: Record) -> str:
    """Refuse to delete what members or other tokens wrote, or to bring the end of a deleted run's 24 hours forward."""
    stream, deletion = deleted_stream(record.name), Deletion.of(record)
    if not stream:
        return ""
    if deletion is None or (deletion.run != stream and not stream.startswith(f"{deletion.run}/")):
        return "it is malformed"
    if deletion.undone:
        return ""
    known = Deletion.of(view.ctx.current(record.name))
    if known is not None and not known.undone and deletion.at_ms < known.at_ms:
        return "it is deleted already"
    named = (index for index in _indexes(view, stream) if deletion_name(index) == record.name)
    for index in named:
        if not view.trash.hides(index) and not is_ours(view.members, access, index.origin):
            return f"{index.origin} wrote some of its snapshots"
    return ""


def _foreign_input(access: Access, record: Record) -> str:
    """Refuse to have members hold a version that the guest cannot read."""
    for used in inputs.inputs_of(record) if inputs.run_of(record.name) else ():
        if not access.may_read(used.name):
            return f"it may not read {used.name}"
    return ""


def _unbeatable_counter(view: StreamView, record: Record) -> str:
    by_clock = max(view.ctx.now_ms << COUNTER_BITS, record.hlc) + COUNTER_LEAD_MAX  # the gateway limits the timestamp
    for field in COUNTERS:
        stated = number_in(record.meta, field, 0)
        if stated > by_clock and stated > _highest(view, record, field) + COUNTER_STEP_MAX:
            return f"its {field} is far above all others"
    return ""


def _highest(view: StreamView, record: Record, field: str) -> int:
    """Return the highest value of a counter in the other records of the same name or run."""
    run = top_of(stream_of(record.name) or called(record.name))
    known = (*view.ctx.versions(record.name), *_indexes(view, run))
    values = [number_in(each.meta, "generation" if field == "above" else field, 0) for each in known]
    lease = current_lease(view.ctx, short_name(run))
    return max([0, *values, lease.stamp if lease else 0])


def _indexes(view: StreamView, prefix: str) -> list[Record]:
    known = view.ctx.catalog.below(f"{INDEX_KIND}/{prefix}", EPOCH_RECORDS_MAX)
    return [index for index in known if is_index(index.name)]
