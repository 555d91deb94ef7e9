"""The oracle's rules for checkpoints of several hosts. It knows which host wrote which bytes, and reads the disks.

A save is *promised* once any node reports it as durable. It must then have copies outside its job, and stay whole on
the disks until it is retired or faults destroy those copies. It may be retired only after a later save has had them.
A run of `spore run` also keeps a replicated save with the most progress that it was ever promised.
"""

from dataclasses import dataclass, field

from protocol.composites import retired_epoch
from protocol.events import Declare
from protocol.shares.saves import Save
from protocol.values import Digest, NodeId, Record
from simulations.checks.failures import Failure
from simulations.checks.oracle import Oracle
from simulations.engine.disks import StoreDisk


@dataclass(slots=True, eq=False)
class TrueSave:
    """The files that a job's hosts wrote at one step, whether or not their agents stored it."""

    name: str
    stores: list[StoreDisk]  # of the hosts
    files: list[dict[Digest, int]]  # each host's contents, with their sizes
    job: str
    is_torn: bool = False  # a file is shorter than the framework's metadata says
    records: list[Record] = field(default_factory=list)  # as they were promised
    outside: dict[Digest, int] = field(default_factory=dict)  # the copies outside the job at that time
    is_retired: bool = False
    progress: int = 0  # its step, also where the name has none
    rolled_back_at: int = 0  # the number of saves that were drawn when a user went back to it
    heard_of: set[str] = field(default_factory=set)  # the jobs of which its first host knew a save when it committed

    @property
    def folder(self) -> str:
        return self.name.rpartition("/")[0]


class SaveRules:
    def __init__(self, oracle: Oracle) -> None:
        self.oracle = oracle
        self.saves: list[TrueSave] = []
        self._shares: dict[Digest, tuple[TrueSave, int]] = {}  # by the digest of the index: the save and the host
        self._retired: set[tuple[str, str]] = set()  # names and epochs
        self._promised: dict[tuple[str, str], TrueSave] = {}

    def committing(self, index: Digest, save: TrueSave, host: int) -> None:
        self._shares[index] = save, host

    def committed(self, index: Digest) -> TrueSave:
        return self._shares[index][0]

    def may_outrank(self, save: TrueSave, other: TrueSave) -> bool:
        """Whether nodes may take a save for the later one. A hook's jobs have no lease that orders them."""
        if self._rank(save) > self._rank(other):
            return True
        return not save.folder.startswith("watch/") and save.job != other.job and save.job not in other.heard_of

    def _rank(self, save: TrueSave) -> float:
        return save.rolled_back_at - 0.5 if save.rolled_back_at else self.saves.index(save)

    # --- what nodes report ---

    def handed_out(self, node: NodeId, save: Save) -> TrueSave | None:
        """Check that a save which a node calls whole is all that one job wrote at one step, and return that."""
        shares = [self._shares[r.digest] for r in save.records if r.digest in self._shares]
        true, listed = shares[0][0], {record.digest for record in save.records}
        if any(other is not true for other, _ in shares):
            problem = "it mixes the files of several saves"
        elif sorted(host for _, host in shares) != list(range(len(true.files))):
            problem = f"it has the shares of {len(shares)} of {len(true.files)} hosts"
        elif true.is_torn or not all(digest in listed for files in true.files for digest in files):
            problem = "a file is missing or truncated"
        else:
            return true
        self.oracle.violation(f"{node} hands out {save.name}, and {problem}", Failure.WRONG_CONTENT)
        return None

    def reported_available(self, node: NodeId, save: Save) -> None:
        """Check that the disks have every part, unless a fault or a retirement that the node may not know of came."""
        oracle = self.oracle
        absent = (r for r in save.records if not (oracle.elsewhere(r.digest) or oracle.was_destroyed(r.digest)))
        if self.handed_out(node, save) and (save.name, save.epoch) not in self._retired and any(absent):
            oracle.violation(f"{node} hands out {save.name}, and no disk has one of its parts", Failure.WRONG_SAFE)

    def reported_durable(self, node: NodeId, save: Save) -> bool:
        """Check that every part has its copies, and one outside the job. Returns whether this is a new promise."""
        true, oracle = self.handed_out(node, save), self.oracle
        if true is None or true.records or (save.name, save.epoch) in self._retired:
            return False
        for record in save.records:
            holders = {store for store in oracle.distinct_stores() if store.holds(record.digest)}
            unnoticed = self._destroyed(record.digest) & oracle.countable(node, record.digest)
            holders = (holders | unnoticed) - {oracle.written_on(record)}
            true.outside[record.digest] = len(holders.difference(true.stores))
            if len(holders) < oracle.needed(record):
                oracle.violation(
                    f"{node} reported {save.name} as durable, and a part has {len(holders)} copies", Failure.WRONG_SAFE
                )
            elif not true.outside[record.digest]:
                oracle.violation(
                    f"{node} reported {save.name} as durable, and only its job's hosts have a part", Failure.WRONG_SAFE
                )
        true.records, self._promised[save.name, save.epoch] = save.records, true
        return True

    # --- retention ---

    def retiring(self, node: NodeId, event: Declare) -> None:
        """Check that a promised save is retired only if a later one was replicated, or if faults destroyed it."""
        key = retired_epoch(event.name)
        if key is None:  # a protection
            return
        self._retired.add(key)
        true = self._promised.get(key)
        if true is None or true.is_retired:
            return
        true.is_retired = True
        later = (each for each in self.saves if each.folder == true.folder and self.may_outrank(each, true))
        needed = self.oracle.needed(true.records[0])
        if not any(self._was_replicated(each, needed) for each in later) and not self._has_lost(true):
            self.oracle.violation(f"{node} retired {true.name}, which is the newest durable checkpoint", Failure.LOSS)
        if true.folder.startswith("watch/") and not (self._has_lost(true) or self._is_matched(true, needed)):
            self.oracle.violation(f"{node} retired {true.name}, which has the best durable progress", Failure.LOSS)

    def _is_matched(self, save: TrueSave, needed: int) -> bool:
        """Whether another save with as much progress was replicated. Its own retirement is checked in turn."""
        others = (each for each in self.saves if each.folder == save.folder and not each.is_retired)
        return any(each.progress >= save.progress and self._was_replicated(each, needed) for each in others)

    def _was_replicated(self, save: TrueSave, needed: int) -> bool:
        indexes = {host: index for index, (true, host) in self._shares.items() if true is save}
        if save.is_torn or len(indexes) < len(save.files):
            return False
        for host, files in enumerate(save.files):
            for digest in (*files, indexes[host]):
                holders = {store for store in self.oracle.distinct_stores() if digest in store.held_since}
                if len(holders - {save.stores[host]}) < needed or holders <= set(save.stores):
                    return False
        return True

    # --- checks ---

    def kept(self) -> list[TrueSave]:
        """Return the promised saves that are not retired, and whose promise the faults have not exceeded."""
        return [save for save in self._promised.values() if not (save.is_retired or self._has_lost(save))]

    def _has_lost(self, save: TrueSave) -> bool:
        """Whether faults destroyed all the promised copies of a part outside the job, with no time for repair."""
        outside = [store for store in self.oracle.distinct_stores() if store not in save.stores]
        faults = self.oracle.destroyed_copies
        return any(faults.outran_repair(digest, max(1, had), outside) for digest, had in save.outside.items())

    def _destroyed(self, digest: Digest) -> set[StoreDisk]:
        return {store for _, store in self.oracle.destroyed.get(digest, ())}

    def check(self) -> None:
        """Assemble every kept save from the disks outside its job."""
        for save in self.kept():
            outside = [store for store in self.oracle.distinct_stores() if store not in save.stores]
            if not all(any(store.holds(digest) for store in outside) for digest in save.outside):
                save.is_retired = True  # one report is enough
                self.oracle.violation(
                    f"{save.name} was durable and is kept, and would be lost with its job's hosts", Failure.WRONG_SAFE
                )
