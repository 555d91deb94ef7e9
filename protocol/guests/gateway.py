"""A member's side of its sessions with guests. Both directions deny by default.

Guests are not in `Membership.sessions`, so no other component receives their messages or chooses them as peers.

- `on_message` reads only the types in `_readers`, and checks each against the scope before a component sees it.
- `screen` sees every effect of the core. It drops those for a guest that are not listed, and rows outside the scope.

A guest may read the content that a record in its scope names, unless `scope.is_withheld` applies. A guest's record is
therefore accepted only if the guest could read its content before, or has just uploaded every byte of it (see
`node.peers.content.possession`). `records` and `custody` keep a guest from ending the history of a stream.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

from protocol import effects as f
from protocol import messages as m
from protocol.clock import COUNTER_BITS, stamp_ms
from protocol.errors import NO_REASON, Code, Limit, Reason
from protocol.events import GuestUp
from protocol.gossip.read_barrier import ReadBarrier
from protocol.gossip.removed_nodes import is_administrative
from protocol.gossip.rumors import pages
from protocol.guests import clocks
from protocol.guests import records as stream_records
from protocol.guests.custody import Custody, is_guarded
from protocol.guests.quotas import Quotas
from protocol.links.tables import forget_oldest
from protocol.names import RESERVED_KIND, called, is_composite
from protocol.replication.causality import is_shared
from protocol.replication.copy_questions import UNCHECKED
from protocol.retention.versions.removals import names_removed
from protocol.run_states import SEAT
from protocol.scope import FEATURE_FOLDERS, GUEST_ROLE, Access, GuestScope, guest_store, is_guest, owner_of, token_of
from protocol.streams.lease_record import LEASES
from protocol.streams.output import is_output
from protocol.swim.claims import Claim, Claims
from protocol.swim.dissemination import claim_pages
from protocol.transfers.holders import holders
from protocol.transfers.inbound import Inbound
from protocol.values import (
    NO_DIGEST,
    SEEN,
    Digest,
    Hlc,
    Member,
    NodeId,
    OfferItem,
    Presence,
    Record,
    Rows,
    State,
    digests_of,
    joined,
    text_in,
)
from protocol.walks import PAGE, Walk, Walks

OFFERS_MAX = 8  # open offers of one guest: twice what an agent opens, and an eighth of what a node accepts
ROW_MS_MIN = 1_000  # between changes of a guest's member row, each of which reaches every node
REPORT_MS_MIN = 60_000  # between log events about one guest
REJECTED_MS = 30_000  # a rejected guest that still runs dials again within this time
FORWARDING_MS = 20_000  # between confirmations of a running download; a guest waits a minute for the next
LISTED_PER_REQUEST = 4 * PAGE  # records, rounded up to a whole page; that bounds the guest's uncommitted rows
OUTPUT_OFFERS_MAX = 256  # remembered per guest; far more than can await their answer
_EFFECTS = (f.Hangup, f.Admit, f.Reserve, f.Unreserve, f.CheckHeld)  # besides `Send`
_UNFILTERED = (m.Take, m.Receipt, m.ScopePage, Claims)  # about the guest's own offers, or about members


@dataclass(slots=True)
class Guest:
    """One guest's session."""

    node: NodeId
    scope: GuestScope
    admitted: bool
    has_address: bool = False  # it then offers every large artifact for download, although no member dials it
    follows: bool = False  # it gets new rows and changes of liveness
    listing: Walk | None = None
    listed_count: int = 0  # the records sent since the guest's last request
    held_back: bool = False  # its listing waits until this node has caught up with its peers
    row_ms: int = 0
    stated_seq: Hlc = 0  # the sequence number that the guest gave its last accepted member row
    reported_ms: int = -REPORT_MS_MIN
    farewell: m.Farewell | None = None
    said_goodbye: bool = False
    output_items: dict[int, set[int]] = field(default_factory=dict)  # the positions of output in recent offers
    partners: set[NodeId] = field(default_factory=set)  # the hosts of the multi-host runs that it may write

    def note_offer(self, transfer: int, records: list[Record]) -> None:
        self.output_items.pop(transfer, None)
        positions = {at for at, record in enumerate(records) if is_output(record.name)}
        if positions:
            self.output_items[transfer] = positions
        forget_oldest(self.output_items, OUTPUT_OFFERS_MAX)

    def pressing_refusals(self, answer: m.Take) -> list[Limit]:
        """Return the limits for which history may be deleted. A command's output is worth less than any save."""
        output = self.output_items.get(answer.transfer, set())
        limits = [m.refusal_in(answer, at).limit for at, why in enumerate(answer.refused) if why and at not in output]
        return list(dict.fromkeys(limits))


@dataclass(frozen=True, slots=True)
class Rejection:
    why: str
    at_ms: int


class Gateway:
    def __init__(
        self,
        custody: Custody,
        inbound: Inbound,
        walks: Walks,
        read_barrier: ReadBarrier,
        on_confirm: Callable[[NodeId, m.Confirm], None],
        on_farewell: Callable[[NodeId, m.Farewell], None],
    ) -> None:
        self.custody, self.rumors = custody, custody.rumors
        self.ctx, self.members = self.rumors.ctx, self.rumors.members
        self.inbound = inbound
        self.walks = walks
        self.read_barrier = read_barrier
        self.quotas = Quotas(self.ctx, self.members, walks)
        self.sessions: dict[NodeId, Guest] = {}
        self.rejected: dict[NodeId, Rejection] = {}  # the guests whose last session was refused
        self._wall_lead_ms = 0  # how far the wall clock was ahead of the core's at the last new session
        self._confirm, self._farewell = on_confirm, on_farewell
        self._claimed: dict[NodeId, Claim] = {}  # the liveness that following guests were last told
        self._view_version = -1
        self._horizon_ms = 0  # as of the last `_forget_tokens`
        self._confirm_at_ms = 0
        self._refusals: list[tuple[Access, Limit]] = []  # since the last tick; `screen` may not add effects
        self._readers: dict[type, Callable[[Guest, Any], object]] = {
            m.RowsMessage: self._on_rows,
            m.ScopeWanted: self._on_scope_wanted,
            m.Offer: self._on_offer,
            m.Unreachable: lambda guest, message: self.inbound.cancel_offer(guest.node, message.transfer),
            m.Confirm: self._on_confirm,
            m.Farewell: self._on_farewell,
            m.Goodbye: self._on_goodbye,
        }

    # --- admission ---

    def refusal(self, node: NodeId, *token_ids: str) -> Reason:
        """Return why an issuer may not admit a guest of these tokens under this name, or `NO_REASON`."""
        known = self.members.guests.get(node)
        taken = known is not None and token_of(known) not in token_ids and node not in self.members.removed
        if taken:
            why = f"the name {node} belongs to a guest of another token"
            return Reason(Code.CONFLICT, f"{why}: choose another, or join on that guest without --anew")
        if self.members.is_member(node):
            return Reason(Code.CONFLICT, f"the name {node} belongs to a member: choose another")
        return NO_REASON

    def session_up(self, event: GuestUp) -> None:
        self._wall_lead_ms = max(0, event.wall_ms - self.ctx.now_ms)
        node, why = event.peer, self._rejection(event)
        guest = Guest(node, event.scope, admitted=not why, has_address=bool(event.hello.member.address))
        self.sessions[node] = guest
        if why:
            if node not in self.rejected:
                self.ctx.report("warning", "guest_refused", f"refused a session of {node}: {why}")
            self.rejected[node] = Rejection(why, self.ctx.now_ms)
            self.ctx.emit(f.Hangup(node, why))
            return
        self.rejected.pop(node, None)
        guest.stated_seq = event.hello.member.seq
        row, known = self._row(guest, event.hello.member), self.members.guests.get(node)
        if known is not None and known.role != row.role:  # its records must count against its present token
            row = replace(row, seq=max(row.seq, known.seq + 1))
        self.members.guest_up(row)
        self.ctx.report("info", "peer_up", f"the guest {node} is connected ({event.scope})")
        self._commit_row(guest, row)
        self.quotas.meet(self._access(guest))

    def _rejection(self, event: GuestUp) -> str:
        if self.ctx.scope is not None:
            return "guests do not serve each other"
        if self.members.is_member(event.peer):
            return f"the name {event.peer} belongs to a member: join again under another name"
        return clocks.session_refusal(self._lead_ms(event.hello.member.seq))

    def _lead_ms(self, stamp: Hlc) -> int:
        return stamp_ms(stamp) - self.ctx.now_ms - self._wall_lead_ms

    def session_down(self, node: NodeId) -> None:
        guest = self.sessions.pop(node, None)
        if guest is None or not guest.admitted:
            return
        self.members.guest_down(node)
        row = self.members.guests.get(node)
        if row is not None and row.at_risk_count and guest.follows and not guest.said_goodbye:
            pending = f"{row.at_risk_count} artifacts ({row.at_risk_bytes} bytes) at risk, by its last report"
            self.ctx.report("warning", "orphans", f"the guest {node} has disconnected with {pending}")

    def _access(self, guest: Guest) -> Access:
        return Access(guest.node, guest.scope, self.ctx.fleet, guest.partners)

    def _may_know(self, access: Access, digest: Digest) -> bool:
        return access.may_know_content(self.ctx.catalog.sharers(digest))

    # --- from a guest ---

    def on_message(self, node: NodeId, message: m.Message) -> None:
        guest, reader = self.sessions[node], self._readers.get(type(message))
        if guest.admitted and reader is not None:
            reader(guest, message)

    def _row(self, guest: Guest, stated: Member) -> Member:
        """Return a guest's row with everything replaced that placement, counting or dialling would act on."""
        seq = stated.seq
        if self._lead_ms(seq) > clocks.LEAD_MS_MAX:  # the row's age shows whether the guest is alive
            known = self.members.guests.get(guest.node)
            seq = max(self.ctx.now_ms << COUNTER_BITS, known.seq + 1 if known else 0)
        return replace(
            stated,
            seq=seq,
            node=guest.node,
            address="",
            role=GUEST_ROLE + guest.scope.token_id,
            store=guest_store(guest.node),
            ephemeral=True,
            excluded=True,
            accepting=False,
            used_bytes=min(stated.used_bytes, stated.capacity_bytes),  # more would report a failed store
        )

    def _commit_row(self, guest: Guest, row: Member) -> None:
        self.rumors.on_rows(guest.node, Rows(members=(row,)))

    def _on_rows(self, guest: Guest, message: m.RowsMessage) -> None:
        """Accept a guest's own member row, and those of its records that need no upload. It holds no replicas."""
        row = next((member for member in message.rows.members if member.node == guest.node), None)
        if row is not None and row.seq > guest.stated_seq and self.ctx.now_ms - guest.row_ms >= ROW_MS_MIN:
            guest.row_ms = self.ctx.now_ms
            guest.stated_seq = row.seq
            self._commit_row(guest, self._row(guest, row))
        access = self._access(guest)
        new = (record for record in message.rows.records if not self.ctx.knows_record(record))
        taken = [record for record in new if self._admit_without_upload(guest, access, record)]
        if records := tuple(record for record in taken if not is_guarded(record)):
            self.rumors.on_rows(guest.node, Rows(records))
        for record in sorted(taken, key=lambda record: record.name):  # holds sort before retirements
            if is_guarded(record):
                self.custody.on_record(access, record)
            else:
                self.custody.on_upload(access, record)

    def _admit_without_upload(self, guest: Guest, access: Access, record: Record) -> bool:
        """Reserve quota for a record that needs no upload, and return whether it is admitted. Reports a refusal."""
        if why := self._forbidden(access, record):
            self._report(guest, why)
            breaks_only_stream_rules = why == stream_records.refusal(self.custody.view, access, record)
            if breaks_only_stream_rules:  # its origin, scope and time are valid
                self.custody.on_forbidden(record)
            return False
        if record.state is State.DELETED or record.kind == RESERVED_KIND:
            needs_no_upload = record.digest == NO_DIGEST and not record.size
        else:
            needs_no_upload = record.state is State.LIVE and self._is_proven(access, record)
        if not needs_no_upload:
            return False
        quota_refusal = self.quotas.reserve(access, record)
        return not quota_refusal

    def _forbidden(self, access: Access, record: Record) -> str:
        """Return why a guest may not create a record, or ""."""
        shown = called(record.name)
        if record.origin != access.node:
            return f"{access.node} is a guest and may not write {shown} in the name of {record.origin}"
        if why := access.write_refusal(record.name) or access.write_refusal(record.conflict_of or record.name):
            return why

        # A cluster-wide name also has the versions of other writers, which a guest must neither remove nor replace.
        kind = self.ctx.kind(record.name)
        has_single_writer = is_composite(record.name) or (kind and kind.namespace == "node")
        if names_removed(record) and not has_single_writer:
            return f"{access.node} is a guest and may not remove versions of {shown}"
        if kind is not None and text_in(record.meta, SEEN) and not is_shared(self.ctx, record.name):
            return f"{access.node} is a guest and may not replace other writers' versions of {shown}"

        # A timestamp in the future would outrank later versions. A guest may only match one that a member has set.
        if self._lead_ms(record.hlc) > clocks.LEAD_MS_MAX:
            current = self.ctx.current(record.name)
            if current is None or current.origin in self.members.guests or stamp_ms(record.hlc - current.hlc) > 0:
                return f"the timestamp of {shown} is in the future: set the clock of {access.node}"
        return stream_records.refusal(self.custody.view, access, record)

    def _is_proven(self, access: Access, record: Record) -> bool:
        """Whether a guest may already read the content of its new record."""
        sharers = self.ctx.catalog.sharers(record.digest)
        return access.may_read_content(sharer for sharer in sharers if sharer.size == record.size)

    def _on_offer(self, guest: Guest, offer: m.Offer) -> None:
        """Pass an offer on if all its items are allowed. Otherwise the guest offers the allowed ones again."""
        access = self._access(guest)
        records = [self._as_known(item.record) for item in offer.parcels]
        guest.note_offer(offer.transfer, records)
        transfers = self.inbound.incoming.values()
        open_offers = sum(guest.node == each.peer or guest.node in each.offers for each in transfers)

        # One entry per item: "" if it is allowed, `BUSY` if it must wait, or else the reason why it is refused.
        refusals = [m.BUSY if open_offers >= OFFERS_MAX else self._upload_refusal(access, each) for each in records]
        is_forwarded = offer.pull and not guest.has_address
        if is_forwarded and not any(refusals) and not self._can_download(access, records):
            refusals = [m.BUSY] * len(records)  # the first holder's rows are on their way
        if any(refusals):
            self._report(guest, next((why for why in refusals if why not in ("", m.BUSY)), ""))
            answers = tuple(why or m.BUSY for why in refusals)
            self.ctx.send(guest.node, m.take_of(offer.transfer, answers))
            return

        for record in records:
            self.custody.on_upload(access, record)
        unproven = frozenset(record.digest for record in records if not self._is_proven(access, record))
        checked = m.Offer(offer.transfer, tuple(map(OfferItem, records)), pull=is_forwarded)
        self.inbound.on_offer(guest.node, checked, unproven)

    def _can_download(self, access: Access, records: list[Record]) -> bool:
        """Whether this member can get a guest's artifact from another one. The guest must have proven its content."""
        if len(records) != 1 or not self._is_proven(access, records[0]):
            return False
        digest = records[0].digest
        return self.ctx.holds(digest) or bool(holders(self.ctx, self.members, digest))

    def _confirm_downloads(self) -> None:
        """Tell guests that the downloads for their offers still run. They get no reports of progress."""
        for incoming in self.inbound.incoming.values():
            for node, transfer in incoming.offers.items():
                if node in self.sessions and incoming.accepted():
                    self.ctx.send(node, m.Take(transfer, (m.FETCHING,), ((),)))

    def _as_known(self, record: Record) -> Record:
        known = self.ctx.catalog.record(record.key)
        return known if known is not None and known.digest == record.digest else record

    def _upload_refusal(self, access: Access, record: Record) -> str:
        """Return why a guest may not upload a record's content. Otherwise reserve its quota, and return ""."""
        if not self.members.own.address:  # it would fetch the content from other members instead
            return f"{self.ctx.node} has no address and accepts no uploads"
        known = self.ctx.catalog.record(record.key)
        if known is not None and access.may_write(record.name):  # a further copy, perhaps of another writer's version
            return "" if known == record else "another version has this timestamp"
        why = self._forbidden(access, record) or self.inbound.policy.refusal(record)
        return why or self.quotas.reserve(access, record)

    def _on_confirm(self, guest: Guest, message: m.Confirm) -> None:
        """Answer an audit, whose result `screen` filters. An eviction makes us keep copies, so it must be in scope."""
        access = self._access(guest)
        in_scope = [self._may_know(access, digest) for digest in message.digests]
        if message.audit or all(in_scope):
            # A request for the records of content outside the scope would reveal that we hold it.
            stated = zip(message.checksums, in_scope, strict=False)
            checksums = [checksum if is_in_scope else UNCHECKED for checksum, is_in_scope in stated]
            self._confirm(guest.node, m.Confirm(message.digests, message.audit, checksums=tuple(checksums)))

    def _on_farewell(self, guest: Guest, message: m.Farewell) -> None:
        if guest.farewell is None:
            guest.farewell = message
            self._farewell(guest.node, message)

    def _on_goodbye(self, guest: Guest, _: m.Goodbye) -> None:
        row, guest.said_goodbye = self.members.guests.get(guest.node), True
        if row is not None and row.presence is Presence.IN:
            count, size = (guest.farewell.unsafe, guest.farewell.unsafe_bytes) if guest.farewell else (0, 0)
            left = replace(row, seq=row.seq + 1, presence=Presence.LEFT, at_risk_count=count, at_risk_bytes=size)
            self._commit_row(guest, left)
        self.ctx.emit(f.Hangup(guest.node, "it said goodbye"))

    def _report(self, guest: Guest, why: str) -> None:
        if why and self.ctx.now_ms - guest.reported_ms >= REPORT_MS_MIN:
            guest.reported_ms = self.ctx.now_ms
            self.ctx.report("warning", "guest_refused", f"refused a write of {guest.node}: {why}")

    # --- to a guest ---

    def _on_scope_wanted(self, guest: Guest, message: m.ScopeWanted) -> None:
        """Begin or continue a listing. The guest asks for each page, so it gets no more than it can commit."""
        if message.first and guest.listing is None:
            access = self._access(guest)
            # Deferred rows have nothing that a listing of runs needs, and for a following player only its own games.
            needs_batches = not (message.runs or (access.is_player and guest.follows))
            guest.follows = guest.follows or message.follow
            prefixes = access.prefixes_of(message.runs) if message.runs else access.prefixes()
            guest.listing = Walk(prefixes, partial(self._send_page, guest))
            self._send(guest, Rows(members=self._listed_members(access)))
            self._send_claims(guest, self._claims().values())
            if needs_batches and self.read_barrier.is_needed(self.ctx.now_ms):
                self.read_barrier.after_batches(partial(self._continue_listing, guest))
                return
        self._continue_listing(guest)

    def _listed_members(self, access: Access) -> tuple[Member, ...]:
        """Return the member rows of a listing. A player gets only its own, this node's and those of our peers."""
        if not access.is_player:
            return self.ctx.catalog.members()
        return tuple(filter(None, map(self.ctx.catalog.member, (self.ctx.node, access.node, *self.members.peers))))

    def _continue_listing(self, guest: Guest) -> None:
        if guest.listing is not None:
            guest.held_back = self.rumors.anti_entropy.is_catching_up()
            if not guest.held_back:
                self.walks.advance(guest.listing)

    def _send_page(self, guest: Guest, walk: Walk, records: list[Record]) -> None:
        if self.sessions.get(guest.node) is not guest:
            return
        readable = self._access(guest).readable(records)
        self._send(guest, self._with_holdings(Rows(readable)))
        guest.listed_count += len(readable)
        if guest.listed_count < LISTED_PER_REQUEST and not walk.is_done:
            self.walks.advance(walk)  # even a small scope has many prefixes, and each request costs a round trip
            return
        guest.listed_count = 0
        self.ctx.send(guest.node, m.ScopePage(more=not walk.is_done))
        if walk.is_done:
            guest.listing = None

    def _with_holdings(self, rows: Rows) -> Rows:
        """Add the holdings of the records' content, which a guest may have been denied before."""
        digests = dict.fromkeys(record.digest for record in rows.records if record.digest != NO_DIGEST)
        self.ctx.catalog.expect(digests=digests)
        known = (held for digest in digests for held in self.ctx.catalog.statements(digest))
        return replace(rows, holdings=tuple(dict.fromkeys((*rows.holdings, *known))))

    def on_rows_committed(self, rows: Rows) -> None:
        for record in rows.records if self.members.guests else ():
            self.quotas.on_record(record)
        followers = [guest for guest in self.sessions.values() if guest.follows]
        by_owner = self._by_owner(rows) if followers else {}
        for guest in followers:
            access = self._access(guest)
            owners = ("", guest.node) if access.is_player else by_owner
            if parts := [part for owner in owners for part in by_owner.get(owner, ())]:
                self._send_changes(guest, joined(parts))

    def _by_owner(self, rows: Rows) -> dict[NodeId, list[Rows]]:
        """Group rows by the only player that may read them, or else under "". This saves checking each for all."""
        fleet = self.ctx.fleet
        by_owner: dict[NodeId, list[Rows]] = defaultdict(list)
        for record in rows.records:
            by_owner[owner_of(fleet, record.name)].append(Rows((record,)))
        for holding in rows.holdings:
            for owner in sorted({owner_of(fleet, each.name) for each in self.ctx.catalog.sharers(holding.digest)}):
                by_owner[owner].append(Rows(holdings=(holding,)))
        for member in rows.members:
            by_owner[member.node if is_guest(member) else ""].append(Rows(members=(member,)))
        return by_owner

    def _send_changes(self, guest: Guest, rows: Rows) -> None:
        readable = self._access(guest).readable(rows.records)
        changes = self._with_holdings(replace(rows, records=readable))
        self._send(guest, self._without_offered(guest, changes))
        if any(record.origin != guest.node and self.rumors.routine.covers(record) for record in readable):
            self.rumors.batches.note_follower()

    def _without_offered(self, guest: Guest, rows: Rows) -> Rows:
        """Leave out the records that a guest is uploading, and our holdings of them, which its receipt will have."""
        uploads = (each for each in self.inbound.incoming.values() if each.peer == guest.node)
        offered = {record.key: record.digest for upload in uploads for record in upload.accepted()}
        in_receipt = {(self.ctx.node, digest) for digest in offered.values()}
        records = tuple(
            record for record in rows.records if record.key not in offered or record.state is not State.LIVE
        )
        holdings = tuple(
            each for each in rows.holdings if (each.node, each.digest) not in in_receipt or not each.present
        )
        return Rows(records, holdings, rows.members)

    def _send(self, guest: Guest, rows: Rows) -> None:
        for record in rows.records:
            if record.name.startswith(LEASES) and SEAT in record.name:
                self._introduce(guest, record)
        if rows.members and self._access(guest).is_player:
            names = [folder + member.node for member in rows.members for folder in FEATURE_FOLDERS]
            rows += Rows(tuple(record for name in names for record in self.ctx.catalog.versions(name)))
        for page in pages(rows) if rows else ():
            self.ctx.send(guest.node, m.RowsMessage(page))

    def _introduce(self, guest: Guest, seat: Record) -> None:
        """Let a guest know another host of its run, whatever that host's token. An unknown host counts as down."""
        if seat.origin not in guest.partners and self._access(guest).may_write(seat.name):
            guest.partners.add(seat.origin)
            if row := self.members.guests.get(seat.origin):
                self._send(guest, Rows(members=(row,)))

    def _claims(self) -> dict[NodeId, Claim]:
        swim = self.members.swim
        claims = filter(None, map(swim.state.claim, (self.ctx.node, *swim.view.nodes())))
        return {claim.node: claim for claim in claims}

    def _send_claims(self, guest: Guest, claims: Iterable[Claim]) -> None:
        for page in claim_pages(list(claims)):
            self.ctx.send(guest.node, Claims(page))

    def _forget_tokens(self) -> None:
        """Drop the state of the tokens whose guests are all forgotten."""
        self._horizon_ms = self.members.horizon_ms
        tokens = {token_of(row) for row in self.members.guests.values()}
        tokens.update(guest.scope.token_id for guest in self.sessions.values())
        self.quotas.keep_only(tokens)
        self.custody.keep_only(tokens)

    def tick(self) -> None:
        """Expire what is kept about tokens and rejected guests, and do the periodic work of custody and sessions."""
        if self._horizon_ms != self.members.horizon_ms:
            self._forget_tokens()
        self.quotas.expire(self.inbound.arriving)
        since_ms = self.ctx.now_ms - REJECTED_MS
        self.rejected = {node: last for node, last in self.rejected.items() if last.at_ms >= since_ms}

        refusals, self._refusals = self._refusals, []
        for access, limit in refusals:
            self.custody.on_refusal(access, limit)
        self.custody.tick()

        if self.sessions and self.ctx.now_ms >= self._confirm_at_ms:
            self._confirm_at_ms = self.ctx.now_ms + FORWARDING_MS
            self._confirm_downloads()
        self._update_sessions()

    def _update_sessions(self) -> None:
        """End the sessions whose name a member has taken, resume listings, and send the changes of the membership."""
        changed: list[Claim] = []
        if self.sessions and self._view_version != self.members.swim.view.version:
            claims = self._claims()
            self._view_version = self.members.swim.view.version
            changed = [claim for node, claim in claims.items() if self._claimed.get(node) != claim]
            self._claimed = claims
        for guest in self.sessions.values():
            if guest.admitted and self.members.is_member(guest.node):
                guest.admitted = guest.follows = False
                self.members.guest_down(guest.node)
                self.ctx.emit(f.Hangup(guest.node, f"the name {guest.node} now belongs to a member"))
            elif guest.held_back:
                self._continue_listing(guest)
            if guest.follows:
                self._send_claims(guest, changed)

    def screen(self, effects: f.Effects) -> f.Effects:
        """Return the effects without anything that a guest may not get."""
        if not self.sessions:
            return effects
        screened: f.Effects = []
        for effect in effects:
            guest = self.sessions.get(getattr(effect, "peer", ""))
            if guest is None or isinstance(effect, _EFFECTS):
                screened.append(effect)
            elif guest.admitted and isinstance(effect, f.Send) and (message := self._filtered(guest, effect.message)):
                screened.append(f.Send(guest.node, message))
        return screened

    def _filtered(self, guest: Guest, message: m.Message) -> m.Message | None:
        access = self._access(guest)
        if isinstance(message, m.Take):
            self._refusals += [(access, limit) for limit in guest.pressing_refusals(message)]
        if isinstance(message, m.RowsMessage):
            rows = self._readable(access, message.rows)
            return m.RowsMessage(rows) if rows else None
        if isinstance(message, m.Confirmed):
            may_know = partial(self._may_know, access)
            held, spared = tuple(filter(may_know, message.held)), tuple(filter(may_know, message.spared))
            return replace(message, held=held, spared=spared)
        return message if isinstance(message, _UNFILTERED) else None

    def _names_stranger(self, access: Access, record: Record) -> bool:
        """Whether a record removes or revokes a guest that this one does not know, and will never meet."""
        row = self.members.guests.get(record.name.rpartition("/")[2]) if is_administrative(record.name) else None
        return row is not None and not access.may_know(row)

    def _readable(self, access: Access, rows: Rows) -> Rows:
        records = tuple(record for record in access.readable(rows.records) if not self._names_stranger(access, record))
        named = {record.digest for record in records if record.state is State.LIVE}
        held = digests_of(rows.holdings)
        allowed = {digest for digest in held if digest in named or self._may_know(access, digest)}
        gone = self.members.gone if access.is_player else ()
        return Rows(
            records,
            tuple(holding for holding in rows.holdings if holding.digest in allowed and holding.node not in gone),
            tuple(filter(access.may_know, rows.members)),
        )
