"""The oracle's rules for the history of a run. It knows the true step of every checkpoint, and reads the disks.

- The best progress that was reported durable stays restorable for seven days.
- So do the start of the newest attempt and the end of the longest, unless a newer save needs their space.
- Every node chooses the snapshot that the last successful attempt ended with, or one of a later attempt.
- The same holds for a failed attempt whose flush completed, even if a displaced writer's saves arrive late.
- An attempt that has caught up with the cluster loses its lease only to a later one that has too.
- No run continues from a partial snapshot, and none counts as progress.
- A held snapshot stays whole.
- A deleted run does not return, unless a user undoes the deletion.
- Few checkpoints are kept besides the last saves.

A snapshot need not stay if faults destroy all remote copies of a part before they can be repaired.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from protocol.composites import position_of
from protocol.values import Digest, NodeId, Record
from simulations.checks.failures import Failure
from simulations.checks.oracle import Oracle
from simulations.checks.snapshots import SnapshotRules, is_listed
from simulations.engine.disks import LocalDisk

WEEK_MS = 7 * 24 * 3_600_000
FULL_SHARE = 0.25  # a fuller disk or quota may refuse a save, because of its cap and its reservations
EXTRA_MAX = 4  # checkpoints besides the last saves and the held ones
GUEST_EXTRA_MAX = 2  # members keep what was handed to a guest, and release no protection because of its steps


@dataclass(frozen=True, slots=True)
class Save:
    path: str
    step: int
    digest: Digest


@dataclass(frozen=True, slots=True)
class Content:
    """The true content of a run's directory, without torn checkpoints."""

    saves: tuple[Save, ...]  # oldest first
    other_files: Digest
    log_lines: int

    @property
    def progress(self) -> int:
        return max((save.step for save in self.saves), default=0)

    @property
    def digests(self) -> tuple[Digest, ...]:
        return (self.other_files, *(save.digest for save in self.saves))


EMPTY = Content((), b"", 0)


@dataclass(frozen=True, slots=True)
class TrueAttempt:
    """An attempt or a rollback. One that had not caught up has the `rank` of the lease that it knew."""

    token: str
    node: NodeId
    rank: int
    has_caught_up: bool


@dataclass(slots=True, eq=False)
class RunSnapshot:
    name: str
    attempt: TrueAttempt
    content: Content
    digests: tuple[Digest, ...]  # the last is its index's
    parent: RunSnapshot | None
    time_ms: int
    saves: int  # of its attempt so far
    restorable_ms: int = 0  # the skipped time during which it could be restored
    is_partial: bool = False

    def lineage(self) -> Iterator[RunSnapshot]:
        each: RunSnapshot | None = self
        while each is not None:
            yield each
            each = each.parent

    @property
    def root(self) -> RunSnapshot:
        return list(self.lineage())[-1]

    def __str__(self) -> str:
        return f"{position_of(self.name)} (step {self.content.progress}, by {self.attempt.node})"


class RunRules:
    def __init__(self, oracle: Oracle, stream: str, clock_error_ms: int) -> None:
        self.oracle, self.stream = oracle, stream
        self.parts = SnapshotRules(oracle)
        self.snapshots: dict[str, RunSnapshot] = {}  # by the name of the index
        self.attempts: dict[str, TrueAttempt] = {}  # by token
        self.replaced: dict[str, str] = {}  # the token that each one found in the lease, also if it never began
        self.held: dict[str, RunSnapshot] = {}  # by label
        self.wanted: list[RunSnapshot] = []  # those that a user ever asked to hold
        self.gave_way: set[str] = set()  # the indexes that a writer has retired for lack of space
        self._cleaned: set[RunSnapshot] = set()  # those whose saves a user has deleted as history
        self.skipped_ms = 0  # the time that has passed without events
        self._protected_ms = WEEK_MS - clock_error_ms
        self._best: RunSnapshot | None = None
        self._best_until_ms = 0
        self._floor: RunSnapshot | None = None  # no node may choose a snapshot from before this one
        self._floor_rank = 0
        self._floor_at_start: dict[str, RunSnapshot | None] = {}  # by the attempt's token
        self._deleted: list[RunSnapshot] = []  # the first snapshot of each deleted line
        self.intruder = ""  # a hostile guest; it may write the current snapshot, and only its quota bounds its own

    def _now_ms(self) -> int:
        return self.oracle.schedule.now_ms + self.skipped_ms

    def skip(self, duration_ms: int) -> None:
        """Let time pass without events."""
        self.check()
        self.skipped_ms += duration_ms
        for snapshot in self._restorable():
            snapshot.restorable_ms += duration_ms

    # --- what attempts do ---

    def began(self, token: str, node: NodeId, has_caught_up: bool, knew: str) -> TrueAttempt:
        while knew not in self.attempts and knew in self.replaced:
            knew = self.replaced[knew]
        inherited = self.attempts[knew].rank if knew in self.attempts else 0
        rank = len(self.attempts) + 1 if has_caught_up else inherited
        self.attempts[token] = TrueAttempt(token, node, rank, has_caught_up)
        self._floor_at_start[token] = self._floor
        return self.attempts[token]

    def committing(
        self, name: str, attempt: TrueAttempt, content: Content, digests: tuple[Digest, ...], parent: Record | None
    ) -> None:
        self.parts.committing(name, attempt.node, digests, "")
        before = self.snapshots[parent.name] if parent else None
        saves = before.saves if before and before.attempt is attempt else 0
        saves += not set(content.saves) <= set(before.content.saves if before else ())
        self.snapshots[name] = RunSnapshot(name, attempt, content, digests, before, self._now_ms(), saves)

    def counted_as_durable(self, index: Record) -> None:
        """Note that a writer takes its snapshot as durable. `succeeded` checks it again before a user is told."""
        if self.parts.snapshots[index.name].promised:
            return
        self.parts.counted_for_pruning(index)
        snapshot = self.snapshots[index.name]
        if self._is_deleted(snapshot) or snapshot.is_partial or snapshot.attempt.node == self.intruder:
            return
        if snapshot.attempt.has_caught_up and snapshot.attempt.rank >= self._floor_rank:
            self._floor, self._floor_rank = snapshot, snapshot.attempt.rank
        if snapshot.restorable_ms >= WEEK_MS and not self._is_restorable(snapshot):
            return  # it had its seven days while its writer was away
        if self._best is not None and self._now_ms() < self._best_until_ms and not self._is_deleted(self._best):
            best = self._best.content.progress
        else:  # older protected snapshots may fill all places, and expire before this one would
            best = max((each.content.progress for each in self._restorable() if not self._is_deleted(each)), default=0)
        if snapshot.content.progress >= max(1, best):
            self._best, self._best_until_ms = snapshot, self._now_ms() + self._protected_ms

    def succeeded(self, attempt: TrueAttempt, index: Record, is_durable: bool = True) -> None:
        """Note that an attempt exited with 0 or 75, or that a user went back to a snapshot, which may lack copies."""
        snapshot = self.snapshots[index.name]
        if attempt.rank < self._floor_rank:
            self.oracle.violation(
                f"{attempt.node} ended the run with {snapshot}, although it had gone on elsewhere",
                Failure.WRONG_CONTENT,
            )
            return
        if is_durable and index.origin == attempt.node:
            self.parts.reported_durable(index)
        self._floor = snapshot if is_durable else None
        self._floor_rank = attempt.rank

    def failed(self, attempt: TrueAttempt, index: Record) -> None:
        """Note that a command failed and its flush completed, so the next attempt must see the same directory.

        This excuses no snapshot that is older than what the run had reached when the attempt began.
        """
        snapshot = self.snapshots[index.name]
        reached = self._floor_at_start[attempt.token]
        continues_run = reached is None or reached in snapshot.lineage()
        if continues_run and attempt.has_caught_up and attempt.rank > self._floor_rank:
            self._floor = snapshot
            self._floor_rank = attempt.rank

    def displaced(self, attempt: TrueAttempt, token: str) -> None:
        """Check that an attempt which has caught up was stopped only by a later one that has too."""
        winner = self.attempts.get(token)
        if winner is None or not attempt.has_caught_up:
            return
        if winner.rank < attempt.rank:
            self.oracle.violation(
                f"an outdated attempt on {winner.node} stopped the attempt on {attempt.node}", Failure.HARM
            )

    def deleting(self, known: list[Record]) -> list[RunSnapshot]:
        """Note that a user deletes the lines of these snapshots. Returns what `undeleted` needs."""
        self.check()
        roots = [self.snapshots[index.name].root for index in known]
        self._deleted += roots
        return roots

    def cleaning(self, leaving: list[Record], known: list[Record]) -> None:
        """Note that a user deletes older saves. This excuses no snapshot that stays, and no later one."""
        self.check()
        staying = {index.name for index in known if index not in leaving}
        deleted = [{*self.snapshots[index.name].content.saves} for index in leaving]
        for each in self.snapshots.values():
            if each.name not in staying and any(saves.issuperset(each.content.saves) for saves in deleted):
                self._cleaned.add(each)

    def giving_way(self, leaving: Iterable[Record], save_bytes: int, quota_bytes: int | None) -> None:
        """Note that a writer retires history for space. This excuses nothing while there is plenty."""
        stores = [self.oracle.stores[node] for node in self.oracle.fleet.hosts]
        is_short = any(store.used_bytes() + save_bytes > FULL_SHARE * store.capacity_bytes for store in stores)
        if quota_bytes is not None:
            sizes = {file.digest: file.size for store in stores for file in store.files.values()}
            is_short |= sum(sizes.values()) + save_bytes > FULL_SHARE * quota_bytes
        if is_short:
            self.gave_way.update(index.name for index in leaving)

    def undeleted(self, roots: list[RunSnapshot]) -> None:
        self._deleted = [root for root in self._deleted if root not in roots]

    def _is_deleted(self, snapshot: RunSnapshot) -> bool:
        return bool(self._deleted) and snapshot.root in self._deleted

    def lists(self, node: NodeId, snapshots: list[Record], certain: list[RunSnapshot]) -> None:
        """Check that a node shows no snapshot of the lines whose deletion has certainly been committed."""
        for snapshot in (self.snapshots[index.name] for index in snapshots):
            if snapshot.root in certain:
                self.oracle.violation(f"{node} shows {snapshot} of a deleted run", Failure.WRONG_CONTENT)

    def chose(self, node: NodeId, index: Record | None) -> None:
        """Check the snapshot that an up-to-date node would restore. A loss excuses only the lost ones."""
        floor, chosen = self._floor, self.snapshots[index.name] if index else None
        rank = self._floor_rank
        if chosen is not None and chosen.is_partial:
            self.oracle.violation(f"{node} restores {chosen}, which is partial", Failure.WRONG_CONTENT)
        if floor is not None and self._is_destroyed(floor):
            floor = next(filter(self._is_intact, floor.lineage()), None)
            rank = floor.attempt.rank if floor else 0
        if floor is None or self._is_deleted(floor):
            return
        if chosen is not None and (chosen.content == floor.content or self._follows(chosen, floor, rank)):
            return
        self.oracle.violation(
            f"{node} restores {chosen or 'nothing'}, and the run had reached {floor}", Failure.WRONG_CONTENT
        )

    def _follows(self, chosen: RunSnapshot, floor: RunSnapshot, rank: int) -> bool:
        if chosen.attempt.rank > rank or chosen.attempt.node == self.intruder:
            return True
        return chosen.attempt.rank == rank and floor in list(chosen.lineage())

    # --- the disks ---

    def _members(self) -> list[LocalDisk]:
        oracle = self.oracle
        return [oracle.disks[node] for node in oracle.fleet.hosts if node not in oracle.gone]

    def _is_restorable(self, snapshot: RunSnapshot) -> bool:
        is_known = any(is_listed(snapshot.name, snapshot.digests, disk) for disk in self._members())
        return is_known and not snapshot.is_partial and all(map(self.oracle.elsewhere, snapshot.digests))

    def _restorable(self) -> Iterator[RunSnapshot]:
        return filter(self._is_restorable, reversed(self.snapshots.values()))

    def _is_destroyed(self, snapshot: RunSnapshot) -> bool:
        true = self.parts.snapshots[snapshot.name]
        needed = self.oracle.fleet.routing.min_copies
        return any(self.parts.is_destroyed(true, digest, needed) for digest in snapshot.digests)

    def _is_intact(self, snapshot: RunSnapshot) -> bool:
        is_promised = self.parts.snapshots[snapshot.name].promised
        return is_promised and self._is_restorable(snapshot) and not self._is_destroyed(snapshot)

    def _required_starts(self) -> list[RunSnapshot]:
        """Return the start of the newest attempt, and the end of the longest if the run descends from that.

        A writer that was cut off may have gone on after such a snapshot, and cannot know that it is a start.
        """
        floor = self._floor
        if floor is None or self.intruder or floor.attempt is not next(reversed(self.attempts.values())):
            return []
        lineage = list(floor.lineage())
        last = {each.attempt: each for each in self.snapshots.values() if each.attempt is not floor.attempt}
        newest = next((each for each in lineage if each.attempt is not floor.attempt), None)
        longest = max(last.values(), key=lambda each: each.saves, default=None)
        return [each for each in (newest, longest) if each and each in lineage and last[each.attempt] is each]

    def _check_starts(self) -> None:
        for start in self._required_starts():
            is_due = self.parts.snapshots[start.name].promised and self._now_ms() < start.time_ms + self._protected_ms
            is_deleted = self._is_deleted(start) or start in self._cleaned
            if not is_due or not start.content.saves or is_deleted or self._is_restorable(start):
                continue
            equals = [each for each in self.snapshots.values() if {*start.content.saves} <= {*each.content.saves}]
            if not any(self._is_restorable(e) or self._is_destroyed(e) or e.name in self.gave_way for e in equals):
                self.gave_way.add(start.name)  # one report is enough
                self.oracle.violation(f"an attempt started from {start}, which cannot be restored", Failure.LOSS)

    def check(self) -> None:
        self._check_starts()
        for label, snapshot in list(self.held.items()):
            if not self._is_restorable(snapshot) and not self._is_destroyed(snapshot):
                del self.held[label]  # one report is enough
                self.oracle.violation(f"{snapshot} is held as {label}, and cannot be restored", Failure.LOSS)
        best = self._best
        if best is None or self._now_ms() >= self._best_until_ms or self._is_deleted(best):
            return
        if self._is_restorable(best):
            return
        equals = [each for each in self.snapshots.values() if each.content.progress >= best.content.progress]
        if not any(map(self._is_restorable, equals)):
            self._best = None
            if not any(map(self._is_destroyed, equals)):
                self.oracle.violation(
                    f"{best} was durable, and no snapshot with as much progress is left", Failure.LOSS
                )

    def surplus(self, node: NodeId, current: Record, keep_last: int) -> list[str]:
        """Describe the excess if a node lists more checkpoints of the current line than the bound allows."""
        listed = [each for each in self.snapshots.values() if self.oracle.disks[node].catalog.versions(each.name)]
        root = self.snapshots[current.name].root
        unheld = [each for each in listed if each not in self.wanted and each.root is root]
        honest = [each for each in unheld if each.attempt.node != self.intruder]
        newest = {each.content.saves[-1] for each in honest if each.content.saves}
        writers = {each.attempt.node for each in self.snapshots.values()}  # each guest has its own token
        was_handed_over = len(writers) > 1 and not writers <= self.oracle.fleet.hosts.keys()
        bound = keep_last + EXTRA_MAX + GUEST_EXTRA_MAX * was_handed_over
        if len(newest) <= bound:
            return []
        return self.oracle.waste([f"{node} keeps {len(newest)} checkpoints of a run, and the bound is {bound}"])
