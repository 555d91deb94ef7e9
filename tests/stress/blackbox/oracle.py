"""Records what users wrote and what spore acknowledged, and compares observations with that history.

The oracle imports nothing from the product and performs no I/O. It knows contents only by their fingerprints.
Several threads may call it at the same time.
"""

import threading
from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from itertools import product

MIN_COPIES = 2  # the default of `min_copies`
KEEP = 3  # the default of `keep`: a checkpoint with this many durable successors needs only one remote copy
MODEL_VERSIONS = 3  # the default of `versions`; the other files are written once, or only grow
RECOVERED = "file/recovered-"


class Rule(StrEnum):
    """The ways in which a run can fail."""

    # `get` returns neither an acknowledged version nor a later one of the same writer, or the history lacks it.
    LOST = "lost"
    # `get` returns something older than an acknowledged version.
    STALE = "stale"
    # `get` returns content that no user wrote under that name.
    WRONG = "wrong"
    # A deleted name exists again.
    RESURRECTED = "resurrected"
    # An acknowledged version has too few copies on other machines than its origin.
    UNDER_REPLICATED = "under-replicated"
    # A command acknowledged a version that was on too few other machines' disks.
    PREMATURE = "premature"
    # A user's file differs from what the user wrote.
    MODIFIED = "modified"
    # A deleted path exists again.
    REAPPEARED = "reappeared"
    # A run keeps more than seven saves, or eight once a guest has continued it.
    UNBOUNDED = "unbounded"
    # An agent exited by itself, or an agent or command printed a traceback.
    CRASHED = "crashed"
    # A command hangs, or `safe` keeps saying no after the faults have ended.
    STUCK = "stuck"


@dataclass(frozen=True, slots=True)
class Violation:
    rule: Rule
    detail: str

    def __str__(self) -> str:
        return f"{self.rule}: {self.detail}"


@dataclass(frozen=True, slots=True)
class Version:
    """One content that one writer saved under one artifact name."""

    serial: int  # orders all versions of a run
    name: str
    writer: str
    fingerprint: str
    series: str = ""  # the artifact name of the run directory, if this is a checkpoint
    machine: str = ""  # its origin; a replacement with the same node name is another machine

    def __str__(self) -> str:
        return f"{self.name} ({self.fingerprint}, written by {self.writer})"


@dataclass(frozen=True, slots=True)
class Observation:
    """The state of a healed cluster, as seen from outside."""

    fetched: Mapping[str, str]  # artifact name -> fingerprint of the result of `get`; failed names are absent
    newest: Mapping[str, str]  # series -> fingerprint of the result of `get --newest`
    disks: Mapping[str, Collection[str]]  # machine -> the fingerprints of everything on its disk
    spread: Collection[str | None] = ()  # the databases that the disks restore without the origin and any other one
    older: Mapping[str, Collection[str | None]] = field(default_factory=dict)  # name -> results of `get --version`
    made_room: Collection[str] = ()  # the checkpoints whose deletion for space an agent has logged

    def remote_holders(self, version: Version, fingerprints: set[str]) -> list[str]:
        holders = {machine for machine, disk in self.disks.items() if not fingerprints.isdisjoint(disk)}
        return sorted(holders - {version.machine})


def base_name(name: str) -> str:
    """Return the name under which a conflict copy (`NAME~node`) or a directory (`NAME/`) was written."""
    return name.partition("~")[0].rstrip("/")


class Oracle:
    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._versions: list[Version] = []
        self._acknowledged: dict[tuple[str, str], Version] = {}  # the newest for each name and writer
        self._acknowledged_at: dict[Version, int] = {}  # the number of versions that were written by then
        self._evictable: set[Version] = set()
        self._optional: set[str] = set()  # names that the cluster may have or lack
        self._deleted: set[str] = set()
        self._unordered: set[Version] = set()
        self._reads: set[tuple[str, str]] = set()
        self._adopted: set[str] = set()  # fingerprints
        self._reported: list[Violation] = []
        self.acknowledgements = Counter[str]()  # by command

    # --- the history ---

    def wrote(self, name: str, writer: str, fingerprint: str, series: str = "", machine: str = "") -> Version:
        with self._lock:
            version = Version(len(self._versions), name, writer, fingerprint, series, machine or writer)
            self._versions.append(version)
            return version

    def acknowledged(self, versions: Iterable[Version], command: str) -> None:
        """Record that `command` reported these versions as durable."""
        with self._lock:
            self.acknowledgements[command] += 1
            for version in versions:
                self._acknowledged_at.setdefault(version, len(self._versions))
                key = version.name, version.writer
                if version.serial >= self._acknowledged.get(key, version).serial:
                    self._acknowledged[key] = version

    def deleted(self, name: str) -> None:
        """Record that `spore rm` succeeded. The workload never writes such a name again."""
        with self._lock:
            self._deleted.add(name)

    def possibly_deleted(self, name: str) -> None:
        """Record a `spore rm` that may or may not take effect."""
        with self._lock:
            self._deleted.discard(name)
            self._optional.add(name)

    def history_lost(self, versions: Iterable[Version]) -> None:
        """Record that an agent may find these versions with an empty manifest.

        It cannot know then that they are the newest, so it may keep them as conflict copies. That does not apply to a
        version that is already acknowledged, because other nodes have its record.
        """
        with self._lock:
            self._unordered |= set(versions) - set(self._acknowledged.values())

    def disk_was_full(self, machine: str) -> None:
        """Record that a machine had no space for the others' new checkpoints."""
        with self._lock:
            foreign = (version for version in self._versions if version.series and version.machine != machine)
            self._evictable.update(version for version in foreign if len(self._successors(version)) >= KEEP)

    def adopted(self, fingerprints: Iterable[str]) -> None:
        """Record that a user has imported files without records. `spore adopt` chooses their names."""
        with self._lock:
            self._adopted.update(fingerprints)

    def read(self, name: str, fingerprint: str) -> None:
        """Record a result of `get`. It is judged at the end, because a writer may not have recorded its version yet."""
        with self._lock:
            self._reads.add((name, fingerprint))

    def report(self, rule: Rule, detail: str) -> None:
        """Record a violation that needs no history to be recognized, such as a crash."""
        with self._lock:
            if (violation := Violation(rule, detail)) not in self._reported:
                self._reported.append(violation)

    # --- the expectations ---

    def required(self) -> list[Version]:
        """Return the acknowledged versions that the cluster must still have."""
        with self._lock:
            exempt = self._optional | self._deleted
            return [version for version in self._acknowledged.values() if version.name not in exempt]

    def required_history(self) -> list[Version]:
        """Return the acknowledged models that too few versions can have displaced from their name's history."""
        with self._lock:
            names = {version.name for version in self.required() if version.name.startswith("model/")}
            replaced = self._acknowledged_at.keys() - self._acknowledged.values() - self._unordered
            kept = []
            for version in (each for each in replaced if each.name in names):
                rank = sum(not self._replaces(version, other) for other in self._history(version.name))
                if rank <= MODEL_VERSIONS:
                    kept.append(version)
            return kept

    def deleted_names(self) -> set[str]:
        with self._lock:
            return set(self._deleted)

    def violations(self) -> list[Violation]:
        """Return the violations that have already happened, and that no repair can undo."""
        with self._lock:
            written = {(version.name, version.fingerprint) for version in self._versions}
            recovered = {name for name, _ in self._reads if name.startswith(RECOVERED)}
            written.update(product(recovered, self._adopted))
            wrong = [
                Violation(Rule.WRONG, f"`get {name}` returned {fingerprint}, which no user wrote under that name")
                for name, fingerprint in sorted(self._reads)
                if (base_name(name), fingerprint) not in written
            ]
            return [*self._reported, *wrong]

    def judge(self, seen: Observation) -> list[Violation]:
        """Return the differences between an observation and the history. Repair may still remove them."""
        with self._lock:
            superseded = self._superseded(seen)
            evicted = {version for version in superseded & self._evictable if version.name in seen.made_room}
            required = [version for version in self.required() if version not in evicted]
            latest = {version.series: version for version in sorted(required, key=lambda version: version.serial)}
            found = [self._judge_version(version, seen, version in superseded) for version in required]
            found += [
                Violation(Rule.LOST, f"`get --version` does not return {version}")
                for version in self.required_history()
                if version.fingerprint not in seen.older.get(version.name, ())
            ]
            found += [self._judge_series(version, seen) for series, version in latest.items() if series]
            found += [
                Violation(Rule.RESURRECTED, f"`get {name}` succeeds after `rm`")
                for name in sorted(seen.fetched)
                if base_name(name) in self._deleted
            ]
            return [violation for violation in found if violation]

    def _judge_version(self, version: Version, seen: Observation, is_superseded: bool) -> Violation | None:
        own = [other for other in self._history(version.name) if other.writer == version.writer]
        current = {other.fingerprint for other in own if other.serial >= version.serial}
        fetched = {fingerprint for name, fingerprint in seen.fetched.items() if base_name(name) == version.name}
        holders = seen.remote_holders(version, current)
        if fetched.isdisjoint(current):
            rule = Rule.STALE if fetched & {other.fingerprint for other in own} else Rule.LOST
            return Violation(rule, f"{version}: `get` returns {sorted(fetched)}; its remote copies are on {holders}")
        named = seen.fetched.get(version.name)
        if named not in self._possibly_newest(version.name):
            return Violation(Rule.STALE, f"{version} was acknowledged, and its name returns {named}")
        if len(holders) < (1 if is_superseded else MIN_COPIES) and current.isdisjoint(seen.spread):
            return Violation(Rule.UNDER_REPLICATED, f"{version} has remote copies only on {holders}")
        return None

    def _history(self, name: str) -> list[Version]:
        return [version for version in self._versions if version.name == name]

    def _replaces(self, newer: Version, older: Version) -> bool:
        """Whether spore can know that one version is the later one. Otherwise either may be the conflict copy."""
        if newer in self._unordered:
            return False
        if newer.writer == older.writer:
            return newer.serial > older.serial
        return newer.serial >= self._acknowledged_at.get(older, len(self._versions))

    def _possibly_newest(self, name: str) -> set[str]:
        history = self._history(name)
        acknowledged = [version for version in history if version in self._acknowledged_at]
        return {old.fingerprint for old in history if not any(self._replaces(new, old) for new in acknowledged)}

    def _judge_series(self, latest: Version, seen: Observation) -> Violation | None:
        newest = seen.newest.get(latest.series)
        if newest in {version.fingerprint for version in [latest, *self._successors(latest)]}:
            return None
        return Violation(Rule.STALE, f"`get --newest` returns {newest}, although {latest} was acknowledged")

    def _successors(self, checkpoint: Version) -> list[Version]:
        return [version for version in self._versions[checkpoint.serial + 1 :] if version.series == checkpoint.series]

    def _superseded(self, seen: Observation) -> set[Version]:
        """Return the checkpoints with KEEP durable successors. A renamed checkpoint is durable under both names."""
        durable = {version.fingerprint for version in self._acknowledged_at}
        successors = Counter[str]()  # by series
        superseded = set()
        for version in reversed(self._versions):
            if version.series and successors[version.series] >= KEEP:
                superseded.add(version)
            if version in superseded or len(seen.remote_holders(version, {version.fingerprint})) >= MIN_COPIES:
                durable.add(version.fingerprint)
            successors[version.series] += version.fingerprint in durable
        return superseded
