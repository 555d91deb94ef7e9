"""Determines whether a newer version was written with knowledge of an older one, so that the older may be dropped.

A node name does not identify a writer. A replacement machine has the name but none of the files, and a machine that was
restored from an image lacks its latest ones. Either may write many versions before it learns of the old ones. Each
record therefore states what its writer knew:

- `LINEAGE` identifies a chain of versions. A version inherits it from its predecessor if this store had the
  predecessor's bytes. Otherwise a new chain begins. Matching sampled rows prove nothing, because two machines may have
  started from the same template. A new chain also follows a file that the node may have deleted by itself.
- `UNSEEN` lists the timestamp intervals between the newest state that the disk had after a restart and the first one
  written then. A state inside such an interval was unknown to the writer.
- `SESSION` identifies one run of an agent on one store, and labels the copy that keeps its last state.

A *state* is a whole version, or a snapshot of a live file. Only databases, streamed logs and the files of per-node
kinds have the last two fields. `conflicts` and `protocol.retention.predecessors` keep a state that no newer one
descends from. A record of an older release states nothing, and descends from every older version of its writer.
"""

import re
from collections.abc import Sequence
from dataclasses import replace
from hashlib import sha256
from math import inf

from protocol.clock import COUNTER_BITS, SCANNED_MAX, stamp_ms, utc_label, written_stamp
from protocol.composites import EPOCH_RECORDS_MAX, artifact_name, is_index
from protocol.context import Context
from protocol.events import Boot, Declare
from protocol.fleet import RESERVED_KIND, WATCH_KIND
from protocol.names import INDEX_KIND, called, is_composite, is_folder
from protocol.replication.user_files import IN_ROOT_MARK
from protocol.retention.versions.aged_originals import age_limit_ms, may_be_deleted
from protocol.retention.versions.retirements import Retirements
from protocol.values import ROTATED_MARK, SNAPSHOT_MARK, Hlc, Record, RecordKey, State, StoreId, number_in, text_in

SESSION = "session"  # a meta field: the UTC time of the agent's start, "-", and the beginning of its store id
STORE = "store"  # a meta field of a snapshot: that beginning, which older releases state too
STORE_HEX = 8
PAGES = "pages"  # a meta field that only the snapshots of live files have
SET_BACK = f"{RESERVED_KIND}/set-back"  # `…/NODE/SESSION`: the node's disk lacks what that session wrote after a time
REMEMBERED_MAX = 100_000  # names; forgetting one costs a lookup, or keeps one more copy
_SESSION = re.compile(r"[0-9]{8}T[0-9]{6}Z-[0-9a-f]{8}")
LINEAGE, UNSEEN = "lineage", "unseen"  # meta fields
NOTE = "rows"  # a database's meta field: a sample of its rows, "/", and the digests of the versions compared with it
SMALL_BYTES_MAX = 8 << 20  # such a database is cheap to copy locally, and a WAL of 4 MB may have most of its rows
KNOWN_HEX = 12  # characters of each digest in that field
LINEAGE_HEX = 10  # enough to tell apart the machines that have had one name
UNSEEN_MAX = 4  # intervals in one record: the writer may restart this often before it hears of the lost versions


def descends(newer: Record, version: Record) -> bool:
    """Whether the writer of `newer` knew `version` or a successor of it. Both must have the same writer name."""
    if not _is_same_chain(newer, version):
        return False
    written_hlc = written_stamp(version)
    return not any(after < written_hlc < before for after, before in _unseen(newer))


def _is_same_chain(newer: Record, version: Record) -> bool:
    """Compare the lineages of two states. A snapshot of an older release has none, and is compared by its store."""
    lineage = text_in(newer.meta, LINEAGE)
    earlier = text_in(version.meta, LINEAGE)
    if lineage and (earlier or not is_index(version.name)):
        return lineage == earlier
    stores = (_store_of(newer), _store_of(version))
    return "" in stores or stores[0] == stores[1]


def session_of(record: Record) -> str:
    """Return the session that wrote a state, or "" if the record names no valid one."""
    session = text_in(record.meta, SESSION)
    return session if session and _SESSION.fullmatch(session) else ""


def _store_of(record: Record) -> str:
    return session_of(record)[-STORE_HEX:] or text_in(record.meta, STORE)


def kept_label(state: Record) -> str:
    """Return the label of the copy that keeps a predecessor's state. All nodes derive the same from its record.

    A pre-existing file has a label of its own, because nothing may have compared it with its session's later states.
    """
    label = session_of(state) or f"{utc_label(state.hlc)}-{state.digest.hex()[:STORE_HEX]}"
    return f"{label}-found" if state.hlc < SCANNED_MAX else label


def states_of(ctx: Context, name: str) -> list[Record]:
    """Return the whole versions of a name and the snapshots of its live file, newest first."""
    retirements = Retirements(ctx)
    indexes = filter(_is_snapshot, ctx.catalog.below(f"{INDEX_KIND}/{name}", EPOCH_RECORDS_MAX))
    snapshots = [index for index in indexes if called(index.name) == name and not retirements.covers(index)]
    live = (state for state in (*ctx.versions(name), *snapshots) if state.state is State.LIVE)
    return sorted(live, key=lambda state: state.order, reverse=True)


def is_outranked_by_predecessor(ctx: Context, state: Record) -> bool:
    """Whether another machine with the same node name wrote the newest state of a name without knowing this one.

    That happens if a replacement's clock is behind, and it writes before it has heard of the earlier machine.
    """
    states = states_of(ctx, artifact_name(state.name)) if session_of(state) else []
    newest = next((each for each in states if each.origin == state.origin), state)
    return bool(session_of(newest)) and newest.order > state.order and not descends(newest, state)


def is_from_store(state: Record, store: StoreId) -> bool:
    return _store_of(state) == store.hex()[:STORE_HEX]


def _is_snapshot(record: Record) -> bool:
    return is_index(record.name) and record.kind != WATCH_KIND and bool(text_in(record.meta, PAGES))


def is_database(record: Record) -> bool:
    """Whether a record is a whole version of a database: a snapshot, or a closed file whose rows were sampled."""
    has_sample = bool(text_in(record.meta, NOTE)) and not is_composite(record.name)
    return has_sample or SNAPSHOT_MARK in record.meta


def is_small_database(record: Record) -> bool:
    """Whether a record is a snapshot that a holder may write to its plain file before it sends the receipt."""
    return (PAGES, "sqlite") in record.meta and 0 < number_in(record.meta, "size", 0) <= SMALL_BYTES_MAX


def is_per_node_file(ctx: Context, name: str) -> bool:
    kind = ctx.kind(name)
    return kind is not None and kind.namespace == "node" and not is_folder(name)


def lineage_of(store: StoreId) -> str:
    """Return the lineage of the chains that begin on a store."""
    return sha256(store).hexdigest()[:LINEAGE_HEX]


def lineage_fields(record: Record) -> tuple[tuple[str, str | int], ...]:
    return tuple(item for item in record.meta if item[0] in (LINEAGE, UNSEEN))


def compared_with(record: Record) -> list[str]:
    """Return digest prefixes of the earlier snapshots that this database snapshot was compared with when taken."""
    return text_in(record.meta, NOTE).partition("/")[2].split(",")


def _unseen(record: Record) -> list[tuple[Hlc, Hlc]]:
    pairs = (interval.partition("-") for interval in text_in(record.meta, UNSEEN).split(",")[:UNSEEN_MAX])
    return [(int(after), int(before)) for after, _, before in pairs if after.isdecimal() and before.isdecimal()]


class Lineages:
    """Adds metadata to this node's new records that says which earlier versions the node knew of."""

    def __init__(self, ctx: Context) -> None:
        self.ctx = ctx
        self._own = lineage_of(ctx.store)
        self._first_hlc = 0  # of the first version written since the agent started
        self._written = {""}  # the lineages of the records since then; a part has none
        self._store = ctx.store.hex()[:STORE_HEX]
        self._session = ""
        self._booted_hlc = 0  # the disk had no later record of this node when the agent started
        self._started_hlc = 0  # the time of the agent's start
        self._identical: set[RecordKey] = set()  # other machines' versions with the content of this one's files
        self._newest: dict[str, Record] = {}  # by stream, this session's last committed snapshot

    def boot(self, event: Boot) -> None:
        self._session = f"{utc_label(self.ctx.now_ms // 1000)}-{self._store}"
        self._started_hlc = self.ctx.now_ms << COUNTER_BITS
        self._booted_hlc = max([event.last_hlc, *(entry.record.hlc for entry in event.pending)])

    @property
    def earlier_run_ms(self) -> int:
        """The last time at which an earlier agent is known to have run on this disk, or 0."""
        return 0 if self.ctx.has_new_store else stamp_ms(self._booted_hlc)

    def on_record(self, record: Record) -> Declare | None:
        """Note a committed record. If it shows that this disk was set back to an image, return the event that says so.

        After the next start, the manifest alone could not tell this record from those that the image had.
        """
        if record.origin != self.ctx.node:
            return None
        if session_of(record) not in ("", self._session):
            self.ctx.clock.restate(record.hlc)  # our next state must outrank it, even if that machine's clock was ahead
        if is_index(record.name) and session_of(record) == self._session:
            if len(self._newest) >= REMEMBERED_MAX:
                self._newest.clear()
            self._newest[called(record.name)] = record
        elif IN_ROOT_MARK in record.meta:
            self._newest.pop(record.name, None)  # a plain file has followed the stream
        if not self._is_missing_from_image(record) or self._was_set_back(record):
            return None
        return Declare(0, _set_back_name(record), (("after", self._booted_hlc),))

    def _is_missing_from_image(self, record: Record) -> bool:
        """Whether another session on this store wrote a state later than everything that the disk had at the start."""
        is_other_session = session_of(record) not in ("", self._session) and record.origin == self.ctx.node
        is_later = written_stamp(record) > self._booted_hlc
        return is_other_session and _store_of(record) == self._store and is_later

    def _was_set_back(self, state: Record) -> bool:
        stated = self.ctx.current(_set_back_name(state))
        return stated is not None and written_stamp(state) > number_in(stated.meta, "after", 0)

    def note_identical(self, version: Record) -> None:
        """Note that this machine's file has exactly the content of a version, which proves that it continues it."""
        is_own_name = version.origin == self.ctx.node and len(self._identical) < REMEMBERED_MAX
        if is_own_name and not self.knows(version):
            self._identical.add(version.key)

    def marked(self, record: Record, versions: Sequence[Record]) -> Record:
        """Return the record with metadata on which states its writer knew. `versions` is newest first."""
        has_session = self._needs_session(record)
        if is_composite(record.name) and not has_session:
            return record  # these have one version, and their stream orders them
        if record.hlc >= SCANNED_MAX:
            self._first_hlc = self._first_hlc or record.hlc
        states = self._earlier_states(record) if has_session else versions
        fields = {LINEAGE: self._lineage_for(record, states)}
        self._written.add(fields[LINEAGE])
        if has_session:
            before = next(filter(self.knows, states), None) or _deleted_state(versions, fields[LINEAGE])
            fields[UNSEEN] = ",".join(f"{after}-{until}" for after, until in self._intervals(record, before))
            fields[SESSION] = self._session
        others = (item for item in record.meta if item[0] not in (LINEAGE, UNSEEN, SESSION))
        return replace(record, meta=tuple(sorted((*others, *(item for item in fields.items() if item[1])))))

    def _lineage_for(self, record: Record, states: Sequence[Record]) -> str:
        """Return the chain that a record continues or begins. `states` are the earlier ones, newest first."""
        for state in states:
            if may_be_deleted(self.ctx, state):  # the new file is unrelated, so that state gets a conflict copy
                return lineage_of(self.ctx.store + state.hlc.to_bytes(8))
            has_lineage = session_of(state) or not is_index(state.name)
            if has_lineage and self.knows(state):
                return text_in(state.meta, LINEAGE)
        if is_folder(record.name) and age_limit_ms(self.ctx, record) < inf:  # its copy must not succeed an earlier one
            return lineage_of(self.ctx.store + record.hlc.to_bytes(8) + record.digest)
        return self._own

    def _needs_session(self, record: Record) -> bool:
        if is_composite(record.name):
            return _is_snapshot(record)
        return is_database(record) or is_per_node_file(self.ctx, record.name)

    def _earlier_states(self, record: Record) -> list[Record]:
        """Return the states that a new one may succeed. A busy stream's snapshots are read only once per session."""
        name = artifact_name(record.name)
        if name in self._newest:
            return [self._newest[name]]
        uncommitted = filter(_is_snapshot, self.ctx.unlogged_records() if is_database(record) else ())
        return [index for index in uncommitted if called(index.name) == name] or states_of(self.ctx, name)

    def knows(self, version: Record) -> bool:
        """Whether this machine's file succeeds a state: its disk wrote that state, or has had the same content."""
        ctx = self.ctx
        if version.state is not State.LIVE or not ctx.is_our_writer(version.origin):
            return False
        if version.key in self._identical:
            return True
        if not (_store_of(version) or self._is_from_former_store(version)):
            return self._had_bytes(version)
        if _store_of(version) != self._store:
            return ctx.states(version.digest) and self._is_at_its_path(version)
        is_arriving = self._is_missing_from_image(version) and ctx.under_way(version)
        return not (is_arriving or self._was_set_back(version))

    def is_left_behind(self, record: Record) -> bool:
        """Whether a record with our node's name belongs to a file whose last state another machine wrote."""
        if not is_composite(record.name) and not self._is_foreign(record):
            return False
        return any(map(self._is_foreign, self._earlier_states(record)[:1]))

    def is_from_predecessor(self, version: Record) -> bool:
        """Whether another store wrote a version under our name, even if our own file has its content.

        A cluster-wide database or stream does not count, because its path belongs to the program that continues it.
        """
        if version.origin != self.ctx.node:
            return False
        if not is_per_node_file(self.ctx, version.name):
            is_plain = not (is_composite(version.name) or is_database(version))
            if not is_plain or self._is_recent(version):
                return False
            return self._has_former_writer(version) or not self._had_bytes(version)  # its holding may have been lost
        if store := _store_of(version):
            return store != self._store
        return self._is_from_former_store(version)

    def _is_foreign(self, state: Record) -> bool:
        """Whether this machine provably has not written a state, and has no file that succeeds it."""
        return bool(_store_of(state) or self._is_from_former_store(state)) and not self.knows(state)

    def _is_from_former_store(self, version: Record) -> bool:
        """Whether an earlier machine with our name wrote a per-node version that names no store."""
        return is_per_node_file(self.ctx, version.name) and self._has_former_writer(version)

    def _has_former_writer(self, version: Record) -> bool:
        """Whether a version has our name, but comes from another store.

        That machine's holding shows it until it expires, and so does a copy that we have received as a replica.
        """
        ctx = self.ctx
        if text_in(version.meta, LINEAGE) in ("", self._own):
            return False
        stores = (holding.store for holding in ctx.catalog.statements(version.digest) if holding.node == ctx.node)
        is_replica = ROTATED_MARK not in version.meta and any(place.published for place in ctx.places(version.digest))
        return version.origin == ctx.node and (is_replica or any(store != ctx.store for store in stores))

    def _is_at_its_path(self, version: Record) -> bool:
        """Whether the user's file has a version's content. A private copy says nothing about that file."""
        return any(version.name.endswith(f"/{place.path}") for place in self.ctx.places(version.digest))

    def _had_bytes(self, version: Record) -> bool:
        """Whether this store wrote or held a version whose record does not name its store."""
        ctx = self.ctx
        lineage = text_in(version.meta, LINEAGE)
        if lineage == self._own or self._is_recent(version):
            return True
        statements = ctx.catalog.statements(version.digest)
        if ctx.states(version.digest) or ctx.has_copy_among(statements):
            return True
        # After a root was replaced, the manifest lists the files of the old one until the agent has checked them.
        was_in_former_store = any(holding.node == ctx.node for holding in statements)
        if ctx.places(version.digest) and not (was_in_former_store or ctx.has_new_store):
            return True
        return not lineage and (version.origin != ctx.node or not was_in_former_store)

    def _is_recent(self, version: Record) -> bool:
        """Whether this agent wrote the version since it started. A predecessor's clock may have been ahead."""
        is_later = version.origin == self.ctx.node and 0 < self._first_hlc <= version.hlc
        return is_later and text_in(version.meta, LINEAGE) in self._written

    def _intervals(self, record: Record, before: Record | None) -> list[tuple[Hlc, Hlc]]:
        if self.ctx.host.nfs_group and is_per_node_file(self.ctx, record.name):
            return []  # the file on the shared root succeeds another member's states, even if their records are late
        inherited = _unseen(before) if before else []
        if before is not None and self._is_recent(before):
            return inherited
        # Since this agent's start, the other members of a group have read the same file, and not a lost one.
        until = min(record.hlc, self._started_hlc) if self.ctx.host.nfs_group else record.hlc
        return [(before.hlc if before else 0, until), *inherited][:UNSEEN_MAX]


def _deleted_state(versions: Sequence[Record], lineage: str) -> Record | None:
    """Describe the deleted version of a chain that a new file follows. A later tombstone will replace its own."""
    if not versions or versions[0].state is not State.DELETED:
        return None
    tombstone = versions[0]
    if tombstone.deleted_version is None or text_in(tombstone.meta, LINEAGE) != lineage:
        return None
    hlc, origin = tombstone.deleted_version
    return replace(tombstone, hlc=hlc, origin=origin)


def _set_back_name(state: Record) -> str:
    return f"{SET_BACK}/{state.origin}/{session_of(state)}"
