"""Manages sessions and member rows. `Swim` decides which nodes are alive.

A node counts as alive if SWIM believes so and its member row is known, with or without a session. Sessions are kept
open to some ring neighbours, opened to other nodes on demand, and closed when idle. A wanted session is dialled with
backoff forever, so no node is given up permanently.

Guests have member rows, but are not in `peers`, `sessions` or `alive`, so nothing is gossiped to or placed on them.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import chain
from random import Random

from protocol.backoff import backoff
from protocol.clock import stamp_ms
from protocol.context import Context
from protocol.effects import Admit, Dial, Hangup, SetTimer
from protocol.gossip.guest_view import GuestView
from protocol.messages import Hello
from protocol.placement.ranking import CandidateTable, PlacementCandidates, candidate_of, candidate_table
from protocol.scope import is_guest
from protocol.swim.claims import Changed, Claim, NeedSession, Output, SendMessage, Standing, Twin, Verdict, Wake
from protocol.swim.claims import Message as SwimMessage
from protocol.swim.machine import Swim
from protocol.swim.rings import Rings
from protocol.swim.view import NOTHING, Base
from protocol.values import FAILED_STORE, Batch, Member, NodeId, Presence, Rows, StoreId, newer

DIAL_MS_MIN = 500  # the first retry: a neighbour that restarts is back in about a second
DIAL_MS_MAX = 15_000  # bounds how long a returning node waits for a peer that it cannot dial itself
FIRST_DIALS_MS = 5_000  # the first tick after a start dials peers; this allows for a busy machine
DIALLING_MS_MAX = 30_000  # timeout for a dial whose result is never reported
RESTATE_MS_MIN = 2_000  # a change that does not affect placement is advertised after it has lasted this long
USED_SHARE = 0.01  # smaller changes in disk usage, as a share of capacity, are not advertised
REPAIR_GRACE_MS = 60_000  # the copies of a node that is down for less than this are not repaired
UNUSED_MS = 120_000  # an idle session that no ring needs is closed: it costs two pings every ten seconds
MEMBERS_MAX = 10_000  # the largest fleet simulated; further names are ignored and reported
WAKE = "swim"  # the token of the timer that Swim asks for
FOREVER_MS = 1 << 60
STORE_FAILED_MS = 30_000  # a store that fails for this long stops counting; a remount takes less
AUDITED_MS = 600_000  # an audited node may be destroyed for this long, so no eviction relies on its copies
AUDITED_BRIEF_MS = 1_000  # the same for automatic audits, which would otherwise prevent all eviction
GUEST_HEARTBEAT_MS = 30_000  # a guest advertises its row this often, because SWIM does not probe it
GUEST_SILENT_MS = 75_000  # one heartbeat may be lost
GUEST_EXPECTED_MS = 86_400_000  # a guest that vanished with data at risk is reported as down for this long
CHANGED_STORES_MAX = 16  # above this, the candidate tables are rebuilt: 2 ms for a thousand stores


@dataclass(slots=True)
class Peer:
    """The connection state of one node."""

    address: str
    dialling_until_ms: int = 0
    next_dial_ms: int = 0
    failed_dials: int = 0
    boot: int = 0
    down_since_ms: int = 0
    parted_ms: int = 0  # when its last session ended
    died: bool = False  # it was alive during this run and is down now
    used_ms: int = 0
    greeted: tuple[int, bool] = (0, False)  # from its last hello: its instance, and its directory support
    store: StoreId = b""  # from its last hello; the row of a replaced machine can still name the old store


class Membership:
    """Dials peers, and tracks which nodes are alive and what each advertises about itself."""

    def __init__(self, ctx: Context, random: Random, boot: int, base: Base = NOTHING) -> None:
        self.ctx = ctx
        self.alive: dict[NodeId, Member] = {}
        self.sessions: dict[NodeId, None] = {}
        self.peers: dict[NodeId, Peer] = {}
        self.guests: dict[NodeId, Member] = {}
        self._guest_sessions: dict[NodeId, None] = {}
        self._guest_parted: dict[NodeId, int] = {}  # the sequence number of each guest's row when its session ended
        self.own = Member(ctx.node, 0, store=ctx.store)
        self.removed: dict[NodeId, None] = {}  # permanently removed nodes (removed_nodes.py)
        self.twin: Twin | None = None  # set if another machine runs as this node and this one must stop
        self.instance = draw_instance(random)
        rings = Rings.build(ctx.fleet.places)
        self.swim: Swim = (GuestView if ctx.scope else Swim)(
            ctx.node, self.instance, boot, rings, random, base, self.is_ephemeral
        )
        self._changes: list[NodeId] = []  # nodes that came up or went down
        self._advertised = self.own
        self._differing_ms = 0  # since when our advertised row has been outdated; 0 if it is current
        self._rows: dict[NodeId, Member] = {}
        self._unlisted: dict[NodeId, str] = {}  # members that the hosts file does not name, with their domains
        self.lacks_streams: Callable[[NodeId], bool] = lambda node: False  # the core wires this to `Capabilities`
        self._tables: dict[tuple[str, bool], CandidateTable] = {}  # by kind
        self._changed_stores: dict[StoreId, None] = {}  # stores whose nodes changed since the tables were built
        self._restricted_kinds: frozenset[str] = frozenset()  # kinds that some host does not receive
        self._stores: frozenset[StoreId] | None = None  # the working stores of live nodes
        self._shared: dict[StoreId, frozenset[NodeId]] | None = None  # the live nodes of each shared store
        self._root_peers: tuple[NodeId, ...] | None = None  # live nodes that have our store
        self._agreed: bool | None = None  # whether all live nodes have the same config hash
        self._audited_until_ms: dict[NodeId, int] = {}  # at most one entry per known node
        self._first_dials_by_ms = 0
        self._rows_known_by_ms = 0  # only a new node has to wait for the rows of the other members
        self._trouble_since_ms = 0  # since when our store has been failing; 0 while it works

    # --- our own row ---

    def boot(self) -> None:
        self._first_dials_by_ms = self.ctx.now_ms + FIRST_DIALS_MS
        for member in self.ctx.catalog.members():
            if self._take_guest(member):
                continue
            self._know(member.node, member.address)
            self._take(member, enrol=False)  # the rings are built once, below
            self._update_liveness(member.node)
        self._rows_known_by_ms = 0 if self._rows else self._first_dials_by_ms
        said = self.ctx.catalog.member(self.ctx.node)
        if said is not None:  # from an earlier run; unchanged fields are not advertised again
            self._advertised = said
            self.ctx.has_new_store = said.store != self.ctx.store
            self.own = replace(said, store=self.ctx.store, presence=Presence.IN)
        self.on_fleet_changed()

    def on_fleet_changed(self) -> None:
        """Add the listed hosts as peers, and update our member row from the hosts file."""
        for node in sorted(self.ctx.fleet.hosts):
            self._know(node, self.ctx.fleet.hosts[node].dial_address or "")
        self._unlisted = {node: d for node, d in self._unlisted.items() if node not in self.ctx.fleet.hosts}
        hosts = self.ctx.fleet.hosts.values()
        self._restricted_kinds = frozenset(kind for host in hosts for kind, takes in host.receive.items() if not takes)
        self.swim.list_hosts(sorted(self.ctx.fleet.hosts))
        self._enrol()
        host = self.ctx.host
        self.own = replace(
            self.own,
            address=host.dial_address or self.own.address,
            role=host.role,
            provider=host.provider or "",
            domain=self.ctx.fleet.domain(self.ctx.node),
            ephemeral=host.ephemeral,
            excluded=host.excluded,
            policy_hash=self.ctx.fleet.hash[:16],
        )
        self._tables.clear()  # the kinds that hosts receive may have changed
        self._candidates_changed()

    def state(self, **facts: object) -> None:
        """Update fields of this node's member row. Peers get the change with the next advertisement."""
        before = self.own
        if all(getattr(before, name) == fact for name, fact in facts.items()):
            return
        self.own = replace(before, **facts)  # type: ignore[arg-type]  # field names are checked by the callers' tests
        if counts_as(before) != counts_as(self.own):
            self._candidates_changed(self.own)

    def state_disk(self, capacity_bytes: int, used_bytes: int, trouble: bool) -> None:
        """Record our disk's capacity and usage for advertising, unless the store is marked as failed."""
        self._trouble_since_ms = (self._trouble_since_ms or self.ctx.now_ms) if trouble else 0
        if not (trouble and self.own.failed):
            self.state(capacity_bytes=capacity_bytes, used_bytes=used_bytes)

    @property
    def is_store_failing(self) -> bool:
        """Whether our store is missing, hangs or returns errors now. `own.failed` follows after a grace period."""
        return bool(self._trouble_since_ms)

    def restatement(self) -> Batch | None:
        """Return a batch with this node's changed member row if it is due for advertising. Commit it, then gossip it.

        Every advertised row reaches every node, so a minor change that reverts within seconds is never advertised.
        """
        now = self.ctx.now_ms
        if not self._differs():
            self._differing_ms = 0
            return None
        self._differing_ms = self._differing_ms or now
        urgent = counts_as(self.own) != counts_as(self._advertised)
        if not urgent and now - self._differing_ms < RESTATE_MS_MIN:
            return None
        self.own = self._advertised = replace(self.own, seq=self.ctx.clock.stamp(now))
        self._differing_ms = 0
        return Batch(Rows(members=(self.own,)))

    def _differs(self) -> bool:
        if self.own == self._advertised:
            return False
        share = USED_SHARE if self.own.accepting else USED_SHARE / 10  # writers delete history by a full disk's figure
        usage_differs = abs(self.own.used_bytes - self._advertised.used_bytes) > share * self.own.capacity_bytes
        return usage_differs or replace(self.own, used_bytes=self._advertised.used_bytes) != self._advertised

    def on_restatement_failed(self, batch: Batch) -> None:
        """Mark our row as not advertised after its commit failed, unless a later one has replaced it."""
        if self._advertised in batch.rows.members:
            self._advertised = replace(self._advertised, seq=0)

    def on_contradiction(self, member: Member) -> None:
        """Advertise our row again if a peer has one with a higher sequence number, from an earlier run."""
        if member.seq > self.own.seq:
            self.advertise_again()

    def advertise_again(self) -> None:
        self._advertised = replace(self._advertised, seq=0)

    def hello(self, boot: int) -> Hello:
        """Return our handshake message. Its usage figures are those last advertised under that sequence number."""
        told = self._advertised
        own = replace(
            self.own, used_bytes=told.used_bytes, at_risk_count=told.at_risk_count, at_risk_bytes=told.at_risk_bytes
        )
        fold = self.ctx.catalog.sketch().fold()
        return Hello(self.ctx.fleet.cluster, own, boot, fold, self.swim.incarnation, self.instance, folders=True)

    # --- queries ---

    def candidates(self, but: StoreId, kind: str = "", parts: bool = False) -> PlacementCandidates:
        """Return the stores that may hold a kind now, including ours, except the store `but` (the origin's).

        All nodes that see the same members get the same result. An exclusion in the hosts file applies at once, and one
        in a member's row applies when that row arrives. For the `parts` of streams, older releases are left out.
        """
        if self._changed_stores:
            self._refresh_candidates()
        restricted = (kind if kind in self._restricted_kinds else "", parts)
        if restricted not in self._tables:
            self._tables[restricted] = self._candidate_table([*self.alive.values(), self.own], restricted)
        return self._tables[restricted].without(but)

    def on_features(self, node: NodeId) -> bool:
        """Note that a node's features may have changed. Returns whether the placement of any part depends on them."""
        row = self.alive.get(node)
        if row is None or not any(parts for _, parts in self._tables):
            return False
        self._changed_stores[row.store] = None
        return True

    def _candidate_table(self, rows: Iterable[Member], use: tuple[str, bool]) -> CandidateTable:
        kind, parts = use
        rows = [row for row in rows if not self.lacks_streams(row.node)] if parts else rows
        fleet, guest = self.ctx.fleet, self.ctx.node if self.ctx.scope else ""
        return candidate_table(rows, lambda node: node != guest and fleet.receives(node, kind))

    def _refresh_candidates(self) -> None:
        """Update the cached placement candidates for the stores that changed, or clear the cache if many did."""
        changed, self._changed_stores = self._changed_stores, {}
        if len(changed) > CHANGED_STORES_MAX:
            self._tables.clear()
            return
        rows = [row for row in (*self.alive.values(), self.own) if row.store in changed]
        for kind, table in self._tables.items():
            self._tables[kind] = table.changed(dict.fromkeys(changed) | self._candidate_table(rows, kind).by_store)

    def root_peers_of(self, stores: Collection[StoreId]) -> frozenset[NodeId]:
        """Return the live nodes that share one of these stores with another live node, and so can read its files."""
        if self._shared is None:
            nodes: dict[StoreId, list[NodeId]] = {}
            for node, member in self.alive.items():
                nodes.setdefault(member.store, []).append(node)
            self._shared = {store: frozenset(root_peers) for store, root_peers in nodes.items() if len(root_peers) > 1}
        return frozenset().union(*(self._shared[store] for store in stores if store in self._shared))

    def row(self, node: NodeId) -> Member | None:
        """Return the latest member row of a node, alive or not."""
        return self._rows.get(node)

    def is_alive(self, node: NodeId) -> bool:
        return node in self.alive or node == self.ctx.node or (node in self.guests and self._guest_lives(node))

    def _guest_lives(self, node: NodeId) -> bool:
        """Whether a guest is connected, or has advertised its row recently and since its session here ended."""
        row = self.guests[node]
        recent = self.ctx.now_ms - stamp_ms(row.seq) < GUEST_SILENT_MS and row.seq > self._guest_parted.get(node, 0)
        return node not in self.removed and (node in self._guest_sessions or (recent and row.presence is Presence.IN))

    def is_connected(self, node: NodeId) -> bool:
        """Whether a member or a guest has a session with this node."""
        return node in self.sessions or node in self._guest_sessions

    @property
    def has_connected_guest(self) -> bool:
        return bool(self._guest_sessions)

    def neighbours(self) -> Sequence[NodeId]:
        """Return the peers to which we gossip new rows: the next live, connected node on each ring."""
        return self.swim.neighbours()

    def beyond(self) -> Sequence[NodeId]:
        """Return the second live node on each gossip ring, which misses an update if the first has just died."""
        return self.swim.second_neighbours()

    def standing(self, node: NodeId) -> Standing:
        """Return a node's SWIM state in our view. An unknown node counts as dead."""
        entry = self.swim.view.get(node)
        return entry.standing if entry is not None else Standing.DEAD

    def gone_ms(self, node: NodeId) -> int:
        """Return how long a node has been down: 0 if it is alive, `FOREVER_MS` if it left or is ephemeral and died."""
        if self.is_alive(node):
            return 0
        peer = self.peers.get(node)
        if self.has_left(node) or (peer is not None and peer.died and self.is_ephemeral(node)):
            return FOREVER_MS
        return self.ctx.now_ms - (peer.down_since_ms if peer else 0)

    def counts(self, node: NodeId, store: StoreId) -> bool:
        """Whether a copy that `node` announced in `store` counts as a replica.

        It counts if any live node has that store, or if the node is only briefly down. A dead, failed or replaced disk
        does not count.
        """
        if store in self._live_stores():
            return True
        row = self._current_row(node)
        return self.is_around(node) and (row is None or (row.store == store and not row.failed))

    def copy_conditions(self) -> object:
        """Return a value that changes whenever the same rows may give another answer about copies or placement."""
        ctx = self.ctx
        rows = [self.own, *filter(None, map(self.row, self.peers))]
        peers = [(node in self.alive, self.is_around(node), self.lacks_streams(node)) for node in self.peers]
        return ctx.fleet, ctx.catalog.resets, ctx.policy_copies(None, ctx.node), peers, [*map(counts_as, rows)]

    def maintains(self, node: NodeId, store: StoreId) -> bool:
        """Whether `node` would retract a lost copy in `store` itself: it is up or briefly down, and has that store."""
        row = self._current_row(node)
        return self.is_around(node) and (row is None or row.store == store)

    def is_replaced(self, node: NodeId, store: StoreId) -> bool:
        """Whether `node` now has another store, and no live node has this one."""
        row = self._current_row(node)
        return row is not None and row.store != store and store not in self._live_stores()

    def _current_row(self, node: NodeId) -> Member | None:
        return self.own if node == self.ctx.node else self._rows.get(node)

    def mark_audited(self, nodes: Iterable[NodeId], brief: bool = False) -> None:
        """Note that `spore safe` is checking these nodes, so they may be destroyed without further notice."""
        until_ms = self.ctx.now_ms + (AUDITED_BRIEF_MS if brief else AUDITED_MS)
        for node in nodes:
            if node == self.ctx.node or node in self.peers:
                self._audited_until_ms[node] = max(until_ms, self._audited_until_ms.get(node, 0))

    def was_audited(self, node: NodeId) -> bool:
        """Whether `spore safe` checked a node recently. It may be destroyed, so no deletion may rely on its copies."""
        return self.ctx.now_ms < self._audited_until_ms.get(node, 0)

    def is_around(self, node: NodeId) -> bool:
        """Whether a node is alive or has been down for less than the repair grace period."""
        return self.is_alive(node) or self.gone_ms(node) < REPAIR_GRACE_MS

    def has_never_run(self, node: NodeId) -> bool:
        """Whether a listed host has no member row, although this node has had time to receive its peers' rows."""
        return node not in self._rows and bool(self._rows) and self.ctx.now_ms >= self._rows_known_by_ms

    def holders(self) -> Iterator[NodeId]:
        """Yield the members that can store copies, whether or not they are up. A member may appear twice.

        A listed host counts until it is removed, and an unlisted one while it is alive or only briefly down. An
        unlisted ephemeral node that died before this one started counts only until the peers have said who is alive.
        """
        ctx = self.ctx
        informed = bool(self.alive) and ctx.now_ms >= self._first_dials_by_ms
        for node in chain((ctx.node,), ctx.fleet.hosts, self.peers):
            is_own_guest = node == ctx.node and ctx.scope is not None  # its own hosts file may list it
            if is_own_guest or ctx.fleet.host(node).excluded or node in self.removed:
                continue
            around = self.is_alive(node) if informed and self.is_ephemeral(node) else self.is_around(node)
            if node in ctx.fleet.hosts or around:
                yield node

    def count_holders(self) -> bool:
        """Tell the context a member of each of the first three roots. Returns whether `min_copies` may have changed."""
        by_root: dict[str, NodeId] = {}
        for node in self.holders():
            by_root.setdefault(self.ctx.fleet.host(node).nfs_group or node, node)
            if len(by_root) > 2:
                break
        return self.ctx.know_holders(frozenset(by_root.values()))

    def has_root_peers(self) -> bool:
        return bool(self.root_peers())

    def root_peers(self) -> tuple[NodeId, ...]:
        """The other live nodes that have our store, in name order."""
        if self._root_peers is None:
            self._root_peers = tuple(sorted(node for node, row in self.alive.items() if row.store == self.ctx.store))
        return self._root_peers

    def policies_agree(self) -> bool:
        """Whether all live nodes have our config hash. While they do not, no replica or old version is deleted."""
        if self._agreed is None:
            hashes = (member.policy_hash for member in self.alive.values())
            self._agreed = all(stated in ("", self.own.policy_hash) for stated in hashes)
        return self._agreed

    def is_ephemeral(self, node: NodeId) -> bool:
        """Whether the hosts file or the node's own row marks a node as ephemeral."""
        row = self._rows.get(node)
        return self.ctx.fleet.host(node).ephemeral or (row is not None and row.ephemeral)

    def has_left(self, node: NodeId) -> bool:
        """Whether a node is down because it left on purpose or was removed, so that it is not expected back soon."""
        if self.is_alive(node):
            return False
        member = self.row(node)
        is_safe_guest = node in self.guests and not self.guests[node].at_risk_count  # guests often just disconnect
        left = node in self.removed or is_safe_guest or self.standing(node) is Standing.LEFT
        return left or (member is not None and member.presence is Presence.LEFT)

    def take_changes(self) -> list[NodeId]:
        """Return the nodes that came up or went down since the last call."""
        changes, self._changes = self._changes, []
        return changes

    # --- sessions ---

    def session_up(self, peer: NodeId, hello: Hello) -> None:
        if peer in self.removed:  # the handshake will soon reject its certificate too
            self.ctx.emit(Hangup(peer, "it was removed from the cluster"))
        self._know(peer, hello.member.address)
        state = self.peers.setdefault(peer, Peer(hello.member.address))
        state.boot, state.used_ms, state.greeted = hello.boot, self.ctx.now_ms, (hello.instance, hello.folders)
        state.store = hello.member.store
        state.failed_dials = state.next_dial_ms = state.dialling_until_ms = 0
        self.sessions[peer] = None
        if newer(self._rows.get(peer), hello.member):
            self._take(hello.member)
        self._follow(self.swim.session_up(peer, hello.incarnation, hello.instance, self.ctx.now_ms))
        self._update_liveness(peer)

    def guest_up(self, row: Member) -> None:
        self._guest_sessions[row.node] = None
        self._take_guest(row)

    def guest_down(self, node: NodeId) -> None:
        self._guest_sessions.pop(node, None)
        if node in self.guests:
            self._guest_parted[node] = self.guests[node].seq

    def _take_guest(self, row: Member) -> bool:
        """Apply a row if it is a guest's, and return whether it is. A row cannot turn a known member into a guest."""
        if not is_guest(row):
            return False
        taken = row.node == self.ctx.node or row.node in self.ctx.fleet.hosts or row.node in self.peers
        if not taken and newer(self.guests.get(row.node), row):
            self.guests[row.node] = self._rows[row.node] = row
            self.ctx.writers.record_store(row.node, row.store)
        return True

    def on_challenge(self, peer: NodeId, incarnation: int, instance: int) -> None:
        """Have SWIM decide whether a second instance of a connected peer is a restart or a duplicate machine."""
        self._follow(self.swim.on_challenge(peer, incarnation, instance, self.ctx.now_ms))

    def session_down(self, peer: NodeId, why: str) -> None:
        """Note a closed session. SWIM then probes the peer through others before it counts as down."""
        if peer in self.sessions:
            del self.sessions[peer]
            self.peers[peer].parted_ms = self.ctx.now_ms
            self.peers[peer].next_dial_ms = self.ctx.now_ms + DIAL_MS_MIN
            self.ctx.report("info", "session_down", f"the session with {peer} ended: {why}")
            self._follow(self.swim.session_down(peer, self.ctx.now_ms))

    def on_dial_failed(self, peer: NodeId) -> None:
        state = self.peers.get(peer)
        if state is not None:
            state.failed_dials += 1
            state.next_dial_ms = self.ctx.now_ms + backoff(DIAL_MS_MIN, DIAL_MS_MAX, state.failed_dials)
            state.dialling_until_ms = 0
            self._follow(self.swim.on_dial_failed(peer, self.ctx.now_ms))

    def connect(self, node: NodeId) -> bool:
        """Return whether a session with a node is open. If not, dial it when its backoff allows."""
        peer = self.peers.get(node)
        if node in self.sessions:
            self.peers[node].used_ms = self.ctx.now_ms
            return True
        if peer is not None and self.ctx.now_ms >= peer.next_dial_ms:
            self._dial(node)
        return False

    def _dial(self, node: NodeId) -> None:
        """Dial a node unless a dial is in progress. No backoff applies here, because SWIM has its own."""
        peer = self.peers.get(node)
        reachable = peer is not None and peer.address and node not in self.removed
        if peer is not None and reachable and self.ctx.now_ms >= peer.dialling_until_ms:
            peer.dialling_until_ms = self.ctx.now_ms + DIALLING_MS_MAX
            self.ctx.emit(Dial(node, peer.address))

    def has_contact(self) -> bool:
        """Whether a session is open, or this node has just started and its first dial of a peer has no result yet."""
        if self.sessions:
            return True
        untried = (peer for peer in self.peers.values() if peer.address and not (peer.failed_dials or peer.parted_ms))
        return any(self.ctx.now_ms < max(peer.dialling_until_ms, self._first_dials_by_ms) for peer in untried)

    def can_be_reached(self, node: NodeId) -> bool:
        """Whether a session with a node is open or could be dialled."""
        peer = self.peers.get(node)
        return node in self.sessions or (peer is not None and bool(peer.address))

    def goodbye(self, peer: NodeId) -> None:
        """Mark a peer as having left, so that it stops being a placement target at once."""
        entry = self.swim.view.get(peer)
        if entry is not None and entry.is_alive:
            left = Claim(peer, Standing.LEFT, entry.incarnation, entry.instance)
            self._follow(self.swim.on_claims((left,), self.ctx.now_ms))

    def leave(self) -> None:
        self._follow(self.swim.leave(self.ctx.now_ms))

    def remove(self, node: NodeId) -> None:
        """Mark a node as permanently removed. No gossip can make it alive again."""
        self.removed[node] = None
        if self.is_connected(node):
            self.ctx.emit(Hangup(node, "it was removed from the cluster"))
        if self._unlisted.pop(node, None) is not None:
            self._enrol()
        self._update_liveness(node)

    def readmit(self, node: NodeId) -> None:
        del self.removed[node]
        if node in self.peers:
            self.peers[node].next_dial_ms = 0
        self._update_liveness(node)

    def down(self) -> int:
        """Return the number of expected nodes that are not alive."""
        guests = sum(not self.is_alive(node) and self.is_expected(node) for node in self.guests)
        return guests + sum(node not in self.alive and self.is_expected(node) for node in self.peers)

    def is_expected(self, node: NodeId) -> bool:
        """Whether a node should be up. An ephemeral one need not be, if it left or last reported nothing at risk."""
        row = self._rows.get(node)
        if row is None or self.is_alive(node) or not self.is_ephemeral(node):
            return node not in self.removed
        if node in self.guests and self.ctx.now_ms - stamp_ms(row.seq) > GUEST_EXPECTED_MS:
            return False
        return bool(row.at_risk_count) and not self.has_left(node)

    # --- input ---

    def on_member(self, member: Member) -> bool:
        """Apply a committed member row. Returns whether the eligible stores may have changed."""
        if member.node == self.ctx.node or self._take_guest(member):
            return False
        self._know(member.node, member.address)
        before = self.alive.get(member.node)
        if newer(self._rows.get(member.node), member):
            self._take(member)
        self._update_liveness(member.node)
        if before is None or member.seq < before.seq:
            return False
        return counts_as(before) != counts_as(member)

    def has_lost_store(self, member: Member) -> bool:
        """Whether this new row reports that a node's store has failed or was replaced."""
        before = self._rows.get(member.node)
        return before is not None and (before.store != member.store or member.failed > before.failed)

    def on_swim_message(self, peer: NodeId, message: SwimMessage) -> None:
        self._follow(self.swim.on_message(peer, message, self.ctx.now_ms))

    def tick(self, in_use: Iterable[NodeId] = ()) -> None:
        """`in_use` are the peers of running transfers, which end with their session but send no messages over it."""
        for node in filter(self.sessions.__contains__, in_use):
            self.peers[node].used_ms = self.ctx.now_ms
        self._follow(self.swim.tick(self.ctx.now_ms))
        if self._trouble_since_ms and self.ctx.now_ms - self._trouble_since_ms >= STORE_FAILED_MS:
            self.state(capacity_bytes=FAILED_STORE[0], used_bytes=FAILED_STORE[1])
        kept = dict.fromkeys(self.swim.session_peers())
        for node in [node for node in self.sessions if node not in kept]:
            if self.ctx.now_ms - self.peers[node].used_ms >= UNUSED_MS:
                self.ctx.emit(Hangup(node, "the session is idle and not needed for gossip"))

    def wake(self) -> None:
        self._follow(self.swim.wake(self.ctx.now_ms))

    def _follow(self, outputs: Iterable[Output]) -> None:
        for output in outputs:
            match output:
                case SendMessage():
                    self.ctx.send(output.peer, output.message)
                case NeedSession():
                    self._dial(output.node)
                case Changed():
                    self._on_state_changed(output)
                case Twin():
                    self.ctx.report("error", "twin", output.why)
                    self.twin = output if output.yields else self.twin
                case Wake():
                    self.ctx.emit(SetTimer(WAKE, output.at_ms))
                case Verdict():
                    self.ctx.emit(Admit(output.peer, output.instance, output.why))

    def _on_state_changed(self, changed: Changed) -> None:
        if changed.new is None:
            self._unlisted.pop(changed.node, None)
            self._enrol()
        elif changed.new is Standing.DEAD:
            self.ctx.report("warning", "peer_down", f"{changed.node} is down: {changed.why}")
        elif changed.new is Standing.LEFT:
            self.ctx.report("info", "peer_down", f"{changed.node} said goodbye")
        self._update_liveness(changed.node)

    def _update_liveness(self, node: NodeId) -> None:
        """Update `alive` for a node. It is alive if SWIM says so and its member row is known."""
        row, before = self._rows.get(node), self.alive.get(node)
        if row is not None and self.swim.is_alive(node) and node != self.ctx.node and node not in self.removed:
            self.alive[node] = row
            if before is not None and counts_as(before) == counts_as(row):
                return
            if node in self.peers:
                self.peers[node].died = False
        elif before is not None:
            del self.alive[node]
            if node in self.peers:
                self.peers[node].down_since_ms = self.ctx.now_ms
                self.peers[node].died = True
        else:
            return
        if (before is None) == (node in self.alive):
            self._changes.append(node)
        self._candidates_changed(before, row)

    def _know(self, node: NodeId, address: str) -> None:
        if node == self.ctx.node:
            return
        if node not in self.peers:
            if len(self.peers) >= MEMBERS_MAX:
                self.ctx.report("warning", "members_full", f"{node} is ignored: the limit is {MEMBERS_MAX} members")
                return
            self.peers[node] = Peer(address, down_since_ms=self.ctx.now_ms)
        elif address:
            self.peers[node].address = address

    def _take(self, member: Member, enrol: bool = True) -> None:
        self._rows[member.node] = member
        self.guests.pop(member.node, None)
        if member.node != self.ctx.node:  # our own row may be from an earlier run
            self.ctx.writers.record_store(member.node, member.store)
        if self._place(member) and enrol:
            self._enrol()

    def _place(self, member: Member) -> bool:
        """Add a node that the hosts file does not list to the gossip rings. Returns whether they must be rebuilt."""
        apart = member.node in self.ctx.fleet.hosts or member.node == self.ctx.node or member.node in self.removed
        if moved := not (apart or member.presence is Presence.LEFT or self._unlisted.get(member.node) == member.domain):
            self._unlisted[member.node] = member.domain
            self.swim.list_hosts((member.node,))
        return moved

    def _enrol(self) -> None:
        own = () if self.ctx.node in self.ctx.fleet.hosts else ((self.ctx.node, self.own.domain),)
        self.swim.set_rings(Rings.build((*self.ctx.fleet.places, *own, *sorted(self._unlisted.items()))))

    def _live_stores(self) -> frozenset[StoreId]:
        if self._stores is None:
            self._stores = frozenset(row.store for row in (*self.alive.values(), self.own) if not row.failed)
        return self._stores

    def _candidates_changed(self, *rows: Member | None) -> None:
        """Invalidate the caches after a node's liveness or row changed. `rows` are its old and new rows."""
        self._changed_stores.update((row.store, None) for row in rows if row is not None)
        self._stores = self._agreed = self._shared = self._root_peers = None


def counts_as(member: Member) -> tuple[object, ...]:
    """Return the fields of a member row that affect placement, counting of copies and retention."""
    return (member.accepting, member.excluded, member.presence, member.policy_hash, member.failed, candidate_of(member))


def draw_instance(random: Random) -> int:
    """Return the random id of this run. It must be the first value drawn from `random`."""
    return random.getrandbits(63) | 1
