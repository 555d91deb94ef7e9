"""Simulated operators, who run `get`, `get --here`, `sync` and `adopt`, cancel requests, and edit the hosts file.

Each answer is checked against the simulated disks. `shutdowns` and `destruction` have the commands that take a node out
of service.
"""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from random import Random

from protocol.effects import Answer, PrivateCopy, Source
from protocol.events import Adopt, AdoptRecords, Await, Cancel, FleetChanged, Follow, Sync, Want
from protocol.names import called, is_composite
from protocol.retention.stranded import is_stranded
from protocol.values import NO_DIGEST, NodeId, Record, State
from simulations.checks.failures import Failure
from simulations.checks.oracle import Request
from simulations.fakes.environment import Environment
from simulations.fakes.node import SimNode
from simulations.workloads.destruction import Destruction
from simulations.workloads.options import Options
from simulations.workloads.shutdowns import Shutdowns

ANSWER_MS = 60_000  # for a request without a deadline of its own; a stalled stream alone takes half of it
POLL_MS = 250  # the interval for polling a sync's progress
SYNC_RECORDS_MAX = 6
ADOPT_RECORDS_MAX = 8
ROLLOUT_MS_MAX = 8_000  # until the last node has reloaded a changed hosts file
ROLES = ("training", "selfplay", "worker")


class Operators:
    """Draws `options.commands` commands and runs each on a node that is up."""

    def __init__(self, env: Environment, nodes: dict[NodeId, SimNode], options: Options, seed: int) -> None:
        self.env = env
        self.oracle = env.oracle
        self.nodes = nodes
        self.options = options
        self.random = Random(f"{seed}/operators")
        self.shutdowns = Shutdowns(env, self.random)
        self.destruction = Destruction(env, nodes, options.busy_ms, self.random)

    def schedule(self) -> None:
        for _ in range(self.options.commands):
            self.env.schedule.after(self.random.randint(2_000, self.options.busy_ms), self._command)
        for _ in range(self.options.replica_moves):
            self.env.schedule.after(self.random.randint(2_000, self.options.busy_ms), self._move_replicas)

    def _command(self) -> None:
        commands: tuple[tuple[Callable[[SimNode], None], int], ...] = (
            (self._get, 4),
            (self._get_here, 4),
            (self._sync, 4),
            (self._give_up_waiting, 2),
            (self._adopt, 4),
            (self._edit_hosts_file, 1),
            (self.shutdowns.drain, 2),
            (self.shutdowns.notice, 2),
            (self.destruction.ask, 3),
        )
        ready = [node for _, node in sorted(self.nodes.items()) if node.is_ready()]
        if ready:
            (command, _), *_ = self.random.choices(commands, weights=[weight for _, weight in commands])
            command(self.random.choice(ready))

    def _ask(self, node: SimNode, what: str, record: Record, then: Callable[[Answer], None]) -> int:
        deadline_ms = self.env.schedule.now_ms + ANSWER_MS
        return self.oracle.ask(Request(node.name, what, record.name, record.digest, 0, deadline_ms, then))

    def _listed(self, node: SimNode, count: int) -> list[Record]:
        """Draw up to `count` of the artifacts that `spore ls` would show on this node."""
        catalog = node.disk.catalog
        newest = [catalog.versions(name)[0] for name in sorted(catalog.tables.names)]
        live = [record for record in newest if record.state is State.LIVE and record.digest != NO_DIGEST]
        return self.random.sample(live, min(count, len(live)))

    # --- get ---

    def _get(self, node: SimNode, here: bool = False) -> None:
        for record in self._listed(node, 1):
            if not node.core.ctx.holds(record.digest):
                node.handle(Want(self._ask(node, "get", record, partial(self._fetched, node, record, here)), record))
            elif here:
                self._follow(node, record)

    def _get_here(self, node: SimNode) -> None:
        self._get(node, here=True)

    def _fetched(self, node: SimNode, record: Record, here: bool, answer: Answer) -> None:
        if answer.error:
            return
        staged = node.blobstore.staged.get(record.digest)
        if not (staged is not None and staged.complete) and not node.store.paths_of(record.digest):
            self.oracle.violation(
                f"{node.name} answered that it fetched {record.name}, and its disk does not have it", Failure.WRONG_SAFE
            )
        elif here:
            node.later(0, self._follow, node, record)

    def _follow(self, node: SimNode, record: Record) -> None:
        """Ask a node to keep an artifact at its usual path, as `get --here` does, unless a user's file is there."""
        path = node.core.policy.wished_path(record)
        there = node.store.files.get(path) if path is not None else None
        if path is not None and (there is None or not there.users):
            request = self._ask(node, "follow", record, partial(self._followed, node, path))
            node.handle(Follow(request, record.name))

    def _followed(self, node: SimNode, path: str, answer: Answer) -> None:
        if answer.error or answer.record is None or node.store.gone:  # the root may vanish during the commit
            return
        there, digest = node.store.files.get(path), answer.record.digest
        if (there is None or there.digest != digest) and digest not in node.store.by_user and not node.store.shared:
            self.oracle.violation(
                f"{node.name} answered that {answer.record.name} is at {path}, and it is not", Failure.WRONG_CONTENT
            )

    # --- sync ---

    def _sync(self, node: SimNode) -> None:
        records = tuple(self._listed(node, SYNC_RECORDS_MAX))
        to = self.random.choice(("", *(name for name in sorted(self.nodes) if not self.env.fleet.host(name).excluded)))
        request = self.oracle.next_request()  # a sync is polled, and the core must not answer it
        node.handle(Sync(request, records, to))
        patient = self.random.random() < 0.7
        until_ms = self.env.schedule.now_ms + (2 * ANSWER_MS if patient else self.random.randint(0, 2_000))
        node.later(POLL_MS, self._poll_sync, node, request, until_ms)

    def _poll_sync(self, node: SimNode, request: int, until_ms: int) -> None:
        sync = node.core.sync_requests.requests[request]
        if not sync.ended and self.env.schedule.now_ms < until_ms:
            node.later(POLL_MS, self._poll_sync, node, request, until_ms)
            return
        for item in sync.items.values():
            if sync.to and item.ended and not item.why:
                node.count_hit("synced")
                if not self.oracle.ever_held(sync.to, item.record.digest):
                    self.oracle.violation(
                        f"{node.name} reports {item.record.name} on {sync.to}, which never had it", Failure.WRONG_SAFE
                    )
        node.handle(Cancel(request))
        if node.up and request in node.core.sync_requests.requests:
            self.oracle.violation(f"{node.name} still tracks a sync request that was cancelled", Failure.WASTE)

    # --- cancel ---

    def _give_up_waiting(self, node: SimNode) -> None:
        """Start a wait that cannot succeed and cancel it, to check that the node does not answer afterwards."""
        for record in self._listed(node, 1):
            request = self._ask(node, "await", record, lambda answer: None)
            node.handle(Await(request, record.name, len(self.nodes), 0, node.clock_ms() + 5_000))
            node.later(self.random.randint(0, 4_000), self._cancel, node, request)

    def _cancel(self, node: SimNode, request: int) -> None:
        if self.oracle.requests.pop(request, None) is not None:
            node.count_hit("request_cancelled")
            node.handle(Cancel(request))

    # --- adopt ---

    def _adopt(self, node: SimNode) -> None:
        """Mount a destroyed machine's disk and adopt its artifacts, the unreplicated ones first."""
        if not self.oracle.salvage:
            return
        found = self.oracle.salvage.pop(0)
        for record in found[:ADOPT_RECORDS_MAX]:
            node.later(self.random.randint(0, 500), self._adopt_one, node, record)

    def adopt_reported(self, node: SimNode, stream: str) -> None:
        """Adopt those of a stream's snapshots for which `not_delivered` says that only the bucket has them."""
        oracle = self.oracle
        for name, records in oracle.documents.items():
            if called(name) != stream or name in oracle.retired_ms or not node.is_ready():
                continue
            is_whole = all(oracle.in_bucket(record.digest) for record in records)
            if is_whole and is_stranded(node.core.streams, node.core.adoption, records[-1]):
                node.count_hit("stranded_snapshot_adopted")
                for record in records:
                    node.later(0, self._adopt_one, node, record)

    def _adopt_one(self, node: SimNode, record: Record) -> None:
        if is_composite(record.name) and node.core.adoption.has_content(record):
            node.handle(AdoptRecords(self._ask(node, "adopt_records", record, lambda answer: None), (record,)))
            return
        was_held = record.digest in node.store.held_since
        source = node.spool(record.digest, record.size)
        then = partial(self._adopted, node, record, source, was_held)
        node.handle(Adopt(self._ask(node, "adopt", record, then), record, source))

    def _adopted(self, node: SimNode, record: Record, source: Source, was_held: bool, answer: Answer) -> None:
        """After `spore adopt`, delete the staged copy if it is unused. On success, check that a disk has the data."""
        if isinstance(source, PrivateCopy) and node.core.ctx.place(source.place.path) is None:
            if node.store.is_same(source.place):
                node.store.remove(source.place.path)
            if not (was_held or node.store.holds(record.digest)):
                node.store.held_since.pop(record.digest, None)  # a staged copy is not a replica
        if answer.error or answer.record is None:
            return
        if answer.record.digest != record.digest:
            self.oracle.violation(
                f"{node.name} adopted {record.name} but reported a different digest", Failure.WRONG_CONTENT
            )
        elif not self.oracle.elsewhere(record.digest) and not self.oracle.was_destroyed(record.digest):
            self.oracle.violation(
                f"{node.name} answered that the fleet has {record.name}, and no disk does", Failure.WRONG_SAFE
            )

    # --- the hosts file ---

    def _edit_hosts_file(self, node: SimNode) -> None:
        """Give one host another role, and sometimes ask for one more copy. The nodes reload one after the other."""
        fleet = self.env.fleet
        hosts = {**fleet.hosts, node.name: replace(fleet.hosts[node.name], role=self.random.choice(ROLES))}
        copies = self.oracle.fleet.routing.min_copies + 1 if self.random.random() < 0.5 else fleet.routing.min_copies
        self.env.fleet = replace(fleet, hosts=hosts, routing=replace(fleet.routing, min_copies=copies))
        node.count_hit("hosts_file_edited")
        self._roll_out()

    def _move_replicas(self) -> None:
        """Add, change or remove the games' `replicas` directory."""
        folder = self.random.choice(("games/synced", "imported", None))
        kinds = tuple(replace(kind, replicas=folder) if kind.name == "game" else kind for kind in self.env.fleet.kinds)
        self.env.fleet = replace(self.env.fleet, kinds=kinds)
        self.env.replica_folders += self.env.fleet.replica_folders
        self._roll_out()

    def _roll_out(self) -> None:
        for _, each in sorted(self.nodes.items()):
            each.later(self.random.randint(0, ROLLOUT_MS_MAX), self._reload, each)

    def _reload(self, node: SimNode) -> None:
        node.handle(FleetChanged(self.env.fleet))
