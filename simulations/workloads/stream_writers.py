"""Programs whose data is a stream. They drive `EpochWriter` as `node.streams` does, and move between machines.

A program ends with its agent's process, and a new one continues the stream when the agent is back.
"""

from dataclasses import dataclass, field
from random import Random

from protocol.composites import position_of
from protocol.effects import Answer, Referenced, Source
from protocol.events import Await, CatchUp, Put
from protocol.names import held_path
from protocol.retention import live_expiry, predecessors
from protocol.streams import pruning
from protocol.streams.writer import EpochWriter, MissingPartsError
from protocol.values import Digest, NodeId, Record
from simulations.checks.failures import Failure
from simulations.checks.snapshots import SnapshotRules
from simulations.engine.disks import LocalDisk
from simulations.fakes.environment import Environment
from simulations.fakes.node import SimNode
from simulations.workloads.options import Options
from simulations.workloads.policies import LIVE_POLICY, described, policy_of
from simulations.workloads.programs import WAIT_MS, Program, RefusedError, Step, accepted, declare, run_program
from simulations.workloads.sources import Database, Directory, DirectoryArtifact, Piece

POLL_MS = 1_000  # between checks of the disks, of restarted agents, and of an idle writer's snapshot
FIRST_MS = 3_000  # a node waits this long to hear of a stream before it writes
COLLECT_MS = 15_000  # the agent waits an hour
ALL_COLLECT_MS = 200_000  # this long after the faults, all nodes collect, because random choice may never pick one
MOVES_MAX = 4  # per stream
DELETION_CHANCE = 0.25  # per stream
EXPIRY_MS = 8_000  # after a database has expired, until two clocks agree on that


@dataclass(slots=True, eq=False)
class Job:
    """A source on one machine. `head` and the source's pieces survive restarts, like a watch's registration."""

    stream: str
    node: SimNode
    source: Directory
    head: Record | None = None
    process_id: int = -1  # of the agent process in which the program runs
    writer: EpochWriter | None = None
    closing: bool = False
    closed: bool = False
    settled: bool = False  # its source no longer changes, and its last pruning had nothing to do
    stored: set[Digest] = field(default_factory=set)  # the pieces that a snapshot has needed
    disk: LocalDisk | None = None  # the source is lost with this disk
    successor: Job | None = None  # on the machine that has replaced this one


class StreamWriters:
    def __init__(self, env: Environment, nodes: dict[NodeId, SimNode], options: Options, seed: int) -> None:
        self.env, self.oracle, self.nodes, self.options = env, env.oracle, nodes, options
        self.random = Random(f"{seed}/stream writers")
        self.rules = SnapshotRules(env.oracle)
        self.jobs: list[Job] = []
        self._pieces: dict[Digest, Piece] = {}
        self._sources: dict[str, type[Directory]] = {f"watch/run{n}": Directory for n in range(options.directories)}
        if options.directories > 1 and self.random.random() < 0.5:
            del self._sources["watch/run1"]
            self._sources["file/data"] = DirectoryArtifact
        self._expiry_ms = options.shape.expire_seconds * 1_000 if options.databases else 0
        kind = "checkpoint" if self._expiry_ms else "file"
        self._sources |= {f"{kind}/games{n}.db": Database for n in range(options.databases)}
        players = self.random.sample(sorted(nodes), options.players)
        self._players = {f"game/{name}/games/play.db": nodes[name] for name in players}  # these streams never move
        self._sources |= dict.fromkeys(self._players, Database)
        self._written_ms: dict[str, int] = {}  # when each epoch last got a snapshot
        env.heads = self.heads

    def schedule(self) -> None:
        after, random, busy_ms = self.env.schedule.after, self.random, self.options.busy_ms
        for stream in self._sources:
            after(random.randint(1_000, FIRST_MS), self._move, stream)
            for _ in range(random.randint(0, MOVES_MAX)):
                after(random.randint(FIRST_MS, busy_ms), self._move, stream)
            if random.random() < DELETION_CHANCE:
                after(random.randint(FIRST_MS, busy_ms), self._delete, stream)
        if self._sources:
            after(POLL_MS, self._poll)
            after(COLLECT_MS, self._collect)

    def heads(self, node: NodeId) -> list[Record]:
        """Return the records of the newest snapshot of each source on a node, which `spore safe` must cover."""
        jobs = (job for job in self.jobs if job.node.name == node and self._is_running(job))
        return [record for job in jobs if job.head for record in job.node.core.streams.whole(job.head) or ()]

    def _is_running(self, job: Job) -> bool:
        return not job.closed and job.node.is_running(job.process_id)

    def _ready(self) -> list[SimNode]:
        return [node for _, node in sorted(self.nodes.items()) if node.is_ready()]

    # --- users ---

    def _move(self, stream: str) -> None:
        """Continue a stream on another node. The old writer is stopped first, or else it goes on as a second one."""
        jobs = [job for job in self.jobs if job.stream == stream and not job.closed]
        free = [node for node in self._ready() if all(job.node is not node for job in jobs)]
        free = [node for node in free if self._players.get(stream, node) is node]
        for job in jobs[:-1] if self.random.random() < 0.5 else jobs:
            job.closing = bool(free) or job.closing
        if free:
            node = self.random.choice(free)
            node.handle(CatchUp())
            node.later(self.random.choice((0, 1_500)), self._restore, stream, node)

    def _restore(self, stream: str, node: SimNode) -> None:
        if any(job.stream == stream and job.node is node and not job.closed for job in self.jobs):
            return
        view = node.core.streams
        job = Job(stream, node, self._sources[stream](self.random), disk=node.disk)
        job.head = next(filter(view.is_available, view.snapshots(stream)), None)
        if job.head is not None:
            *parts, index = (self._pieces[digest] for digest in self.rules.snapshots[job.head.name].digests)
            job.source.pieces = parts
            job.source.committed(index)
            job.stored = {piece.digest for piece in job.source.pieces}
            node.count_hit("stream_continued")
        if any(other.stream == stream and not (other.closed or other.closing) for other in self.jobs):
            node.count_hit("stream_forked")
        self.jobs.append(job)
        self._start(job)

    def _delete(self, stream: str) -> None:
        for node in self.random.sample(ready := self._ready(), min(1, len(ready))):
            self.rules.deleting(stream, node.name)
            node.count_hit("stream_deleted")
            run_program(node, declare(pruning.delete_stream(node.core.streams, stream)))

    def _collect(self) -> None:
        """Let one node retire what dead writers have left, as each agent does from time to time."""
        self.env.schedule.after(COLLECT_MS, self._collect)
        ready, is_overdue = self._ready(), self.env.schedule.now_ms > self.options.busy_ms + ALL_COLLECT_MS
        for node in ready if is_overdue else self.random.sample(ready, min(1, len(ready))):
            for stream in self._sources:
                jobs = (job for job in self.jobs if (job.node, job.stream) == (node, stream) and self._is_running(job))
                writing = next((job.writer.epoch for job in jobs if job.writer), "")
                run_program(node, declare(pruning.collect_abandoned(node.core.streams, stream, writing)))

    def _poll(self) -> None:
        self.env.schedule.after(POLL_MS, self._poll)
        self.rules.check()
        for job in self.jobs:
            job.closed |= job.node.gone or job.node.disk is not job.disk
            if not job.closed and job.node.is_ready() and job.process_id != job.node.process_id:
                job.node.count_hit("stream_restarted")
                self._start(job)
        for job in list(self.jobs):
            self._begin_again_if_replaced(job)
        for node in self._ready() if self._expiry_ms else ():
            for stream in self._sources:
                self._expire(node, stream)

    def _begin_again_if_replaced(self, job: Job) -> None:
        """Begin an empty database on the machine that has taken the name of a database's writer."""
        node = job.node
        if not isinstance(job.source, Database) or job.closing or job.successor or node.disk is job.disk:
            return
        is_writing = any((other.stream, other.node) == (job.stream, node) and not other.closed for other in self.jobs)
        if node.is_ready() and not (is_writing or self._expiry_ms):
            job.successor = Job(job.stream, node, Database(self.random), disk=node.disk)
            node.count_hit("database_succeeded")
            self.jobs.append(job.successor)
            self._start(job.successor)

    def _expire(self, node: SimNode, stream: str) -> None:
        """Let a node apply `expire_after` to a database, as `node.replicas.live.replicas` does."""
        view = node.core.streams
        for newest in view.snapshots(stream)[:1]:
            run_program(node, declare(live_expiry.state_time(view, newest)))
            if live_expiry.has_expired(view, newest):
                written_ms = max(self._written_ms.get(epoch, 0) for epoch in view.epochs(stream))
                if self.env.schedule.now_ms - written_ms < self._expiry_ms:
                    self.oracle.violation(
                        f"{node.name} deletes {stream} as expired, and it has a recent snapshot", Failure.LOSS
                    )
                node.count_hit("stream_expired")
                self.rules.deleting(stream, node.name)
                run_program(node, declare(pruning.delete_stream(view, stream)))
                for job in self.jobs:
                    job.closing |= job.stream == stream

    # --- running programs ---

    def _start(self, job: Job) -> None:
        job.process_id, job.settled = job.node.process_id, False
        if job.head is not None and job.writer is not None and job.node.disk.catalog.record(job.head.key) is None:
            job.head = None  # it was deleted, or the machine was restored from an older image
        job.writer = EpochWriter(job.node.core.streams, job.stream, self.random, job.head)
        run_program(job.node, self._write(job, job.writer))

    # --- one writer ---

    def _write(self, job: Job, writer: EpochWriter) -> Program:
        source, is_changed = job.source, True
        while not job.closing:
            is_busy = self.env.schedule.now_ms < self.options.busy_ms
            if is_busy:
                source.change()
            if is_busy or is_changed or self._has_lost(writer):
                try:
                    yield from self._commit(job, writer)
                    is_changed = False
                except RefusedError, MissingPartsError:
                    is_changed = True
            is_due = not is_busy or self.random.random() < source.PRUNE_CHANCE
            answers = (yield from self._prune(job, writer)) if is_due else []
            job.settled = not (is_busy or is_changed or answers)
            yield self.random.randint(*source.PAUSE_MS) if is_busy else POLL_MS
        while any(answer.error for answer in (yield from self._prune(job, writer, ended=True))):
            yield POLL_MS
        job.closed = True

    def _has_lost(self, writer: EpochWriter) -> bool:
        try:
            return bool(writer.lost())
        except MissingPartsError:
            return True

    def _commit(self, job: Job, writer: EpochWriter) -> Program:
        node, source = job.node, job.source
        for listed in list(source.pieces):
            if not writer.reuse(listed.digest):
                piece = source.read_again(listed) if listed.digest in job.stored else listed
                if listed.digest in job.stored:
                    node.count_hit("part_added_again")
                accepted((yield [writer.add(*self._content(node, piece), piece.disposable)]))
        needs = [piece.digest for piece in source.pieces]
        inherits = writer.prepare(needs)
        if inherits:
            node.count_hit("parts_inherited")
        accepted((yield inherits))
        index = source.index()
        put = writer.index(*self._content(node, index), needs, described(source, job.head), index.disposable)
        began_ms = self.env.schedule.now_ms
        self.rules.committing(put.name, node.name, (*needs, index.digest), self._parent(writer, put))
        (answer,) = accepted((yield [put]))
        assert answer.record is not None
        writer.committed(answer.record)
        self._written_ms[position_of(put.name).epoch] = began_ms
        job.head, job.stored = answer.record, {*needs, index.digest}
        source.committed(index)
        if self.random.random() < 0.3:
            run_program(node, self._wait(node, answer.record))

    def _parent(self, writer: EpochWriter, put: Put) -> str:
        """Return the previous index of an epoch, even one whose commit was refused, or else the one it continues."""
        prefix = put.name.rpartition("/")[0]
        earlier = (name for name in reversed(self.rules.snapshots) if name.startswith(prefix))
        return next(earlier, writer.head.name if writer.head else "")

    def _content(self, node: SimNode, piece: Piece) -> tuple[Digest, Digest, int, Source]:
        self._pieces[piece.digest] = piece
        self.rules.digests.add(piece.digest)
        if not piece.linked or node.store.gone:
            return piece.digest, piece.digest, piece.size, node.spool(piece.digest, piece.size)
        path = held_path(piece.digest, node.name, node.clock_ms() * 1_000_000)
        node.store.write(path, piece.digest, piece.size, self.env.schedule.now_ms)
        return piece.digest, piece.digest, piece.size, Referenced(node.store.place(path, True))

    def _wait(self, node: SimNode, index: Record) -> Program:
        """Wait for a snapshot's copies, as `wait_for_copies` does."""
        core = node.core
        if (records := core.streams.whole(index)) is None:
            return
        lacking = [record for record in records if not core.backlog.enough(record, 0, 0)]
        answers = yield [Await(0, record.name, 0, 0, node.clock_ms() + WAIT_MS) for record in lacking]
        if not any(answer.error for answer in answers) and core.streams.is_durable(index):
            node.count_hit("snapshot_awaited")
            self.rules.reported_durable(index)

    def _prune(self, job: Job, writer: EpochWriter, ended: bool = False) -> Step[list[Answer]]:
        decisions, policy = policy_of(job.source, job.node.core.streams, job.stream, writer.head)
        if decisions:
            job.node.count_hit("snapshot_protected")
        answers = (yield decisions) if decisions else []
        head, keep = writer.head, job.source.KEPT
        if head is not None:
            recent = [index for index in job.node.core.streams.snapshots(job.stream) if index.origin == job.node.name]
            for index in filter(job.node.core.streams.is_durable, recent[: max(keep, 2)]):
                job.node.count_hit("snapshot_durable")
                self.rules.counted_for_pruning(index)
            self.rules.pruning(head, keep)
        answers = answers + (yield writer.prune(policy, ended))
        if retirements := predecessors.retire_history(job.node.core.streams, job.stream, LIVE_POLICY):
            self.rules.retiring_predecessors(job.stream)
            answers += yield retirements
        return answers

    # --- the end of the run ---

    def without_copy(self) -> list[Job]:
        """Return the jobs of replaced machines whose last snapshot has no copy `NAME~…`."""
        replaced = (job for job in self.jobs if job.successor and not job.successor.closed)
        return [job for job in replaced if job.head is not None and self.rules.lacks_copy(job.head, job.node.disk)]

    def unconverged(self, living: list[SimNode]) -> list[str]:
        """Describe the writers that are not done, the garbage that is left, and the history that is too long."""
        jobs = [job for job in self.jobs if not job.closed]
        problems = [f"the writer of {job.stream} on {job.node.name} is not done" for job in jobs if not job.settled]
        for node in living if self._sources else ():
            problems += self.rules.garbage(node.name, node.disk, node.clock_ms())
        for job in self.without_copy():
            problems.append(f"the last snapshot of {job.stream} on the former {job.node.name} has no copy")
        if self._expiry_ms and self.env.schedule.now_ms < self.options.busy_ms + self._expiry_ms + EXPIRY_MS:
            problems.append("the databases have not expired yet")
        return problems or [problem for job in jobs for problem in self._problems_of(job)]

    def _problems_of(self, job: Job) -> list[str]:
        assert job.head is not None
        oracle, snapshot, catalog = self.oracle, self.rules.snapshots[job.head.name], job.node.disk.catalog
        if not all(map(oracle.elsewhere, snapshot.digests)):
            return [f"the newest snapshot of {job.stream} on {job.node.name} is not whole"]
        is_own = job.writer is not None and job.writer.epoch == snapshot.position.epoch
        if not (is_own and job.node.core.streams.is_durable(job.head)):
            return []  # a writer prunes earlier epochs only once its current one has a durable snapshot
        writing = {other.writer.epoch for other in self.jobs if other.writer and not other.closed and other is not job}
        listed = [each for each in self.rules.snapshots.values() if catalog.versions(each.name)]
        line = [each for each in snapshot.lineage() if each in listed]
        whole = [each for each in line if job.node.core.streams.whole(catalog.versions(each.name)[0])]
        _, policy = policy_of(job.source, job.node.core.streams, job.stream, job.head)
        kept = policy([catalog.versions(each.name)[0] for each in whole])
        holds = job.node.core.streams.retirements.holds(job.stream)
        held = [hold.position for hold in holds if hold.is_active(job.node.clock_ms())]
        staying = [*(self.rules.snapshots[index.name] for index in kept), *(e for e in listed if e not in line)]
        staying += [each for each in line if each.position in held]
        # A node that rejoins after months replicates its unsent snapshots, whose retirements have expired by then.
        staying += [each for each in line if (each.writer, each.digests[-1]) in oracle.brought]
        needed = {digest for each in staying for digest in each.digests}
        surplus = [each for each in line if each.digests[-1] not in needed and each.position.epoch not in writing]
        return self.oracle.waste([f"{job.node.name} has not pruned {each.name}" for each in surplus[:1]])

    def judge(self, living: list[SimNode]) -> None:
        if self._sources:
            self.rules.judge({node.name: node.disk for node in living})
