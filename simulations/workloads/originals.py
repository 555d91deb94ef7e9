"""Players that reuse a few file names, while their agents delete the files under `delete_originals_after`.

`checks.rules.originals` checks each deletion. This module checks what follows: none spreads, the content stays although
its name is written again, and it does not return to its writer.
"""

from collections.abc import Mapping
from random import Random

from protocol.events import Vacated
from protocol.fleet import MIB, is_reserved
from protocol.values import NodeId, Place, State
from simulations.checks.failures import Failure
from simulations.fakes.environment import Environment
from simulations.fakes.node import SimNode
from simulations.workloads.fleets import CLEANED_KINDS
from simulations.workloads.options import Options

FILES = ("a", "b", "c.log")  # per kind and player
SIZES = (1_000, 100_000, 2 * MIB)  # inside the WAL, in a batch, and with a transfer of its own
EQUAL_CHANCE = 0.15  # that a new file has the one content that all players write
FIRST_MS = 2_000  # after the first scan


class Players:
    def __init__(self, env: Environment, nodes: Mapping[NodeId, SimNode], options: Options, seed: int) -> None:
        self.env = env
        self.oracle = env.oracle
        self.nodes = nodes
        self.options = options
        self.random = Random(f"{seed}/originals")
        self._common = self.random.randbytes(32)

    def schedule(self) -> None:
        for _ in range(self.options.originals):
            step = self.random.choice((self._write_new, self._write_again, self._report_vacated))
            self.env.schedule.after(self.random.randint(FIRST_MS, self.options.busy_ms), step)

    def _write_new(self) -> None:
        node = self.nodes[self.random.choice(sorted(self.nodes))]
        self._write(node, self.random.choice(CLEANED_KINDS).paths[0].replace("*", self.random.choice(FILES)))

    def _write_again(self) -> None:
        """Reuse the name of a recently deleted file, even if its agent is down."""
        if not self.oracle.deleted_originals:
            self._write_new()
            return
        name, place = self.random.choice(self.oracle.deleted_originals[-5:])
        self._write(self.nodes[name], place.path)

    def _write(self, node: SimNode, path: str) -> None:
        if node.gone or path in node.store.files:
            return
        if self.random.random() < EQUAL_CHANCE:
            node.watcher.user_writes(path, self._common, SIZES[0])
        else:
            node.watcher.user_writes(path, self.random.randbytes(32), self.random.choice(SIZES))

    def _report_vacated(self) -> None:
        """Take the agent's deletion for a user's, as the watcher does after a restart if the directory is moved."""
        if not self.oracle.deleted_originals:
            return
        name, place = self.random.choice(self.oracle.deleted_originals)
        node = self.nodes[name]
        if node.is_ready() and place.path not in node.store.files:
            node.count_hit("deleted_original_reported")
            node.handle(Vacated(place.path, node.clock_ms()))

    def judge(self, living: list[SimNode]) -> None:
        """No user has deleted or overwritten anything, so every name and all content must remain."""
        for record in self.oracle.records.values() if self.options.originals else ():
            if record.state is State.DELETED:
                self.oracle.violation(f"{record.origin} deleted {record.name}, which no user meant", Failure.LOSS)
        for name, place in self.oracle.deleted_originals:
            self._judge_content(self.nodes[name], place, living)

    def _judge_content(self, writer: SimNode, place: Place, living: list[SimNode]) -> None:
        what = f"{place.path}, which {writer.name} had deleted by itself,"
        holders = [node for node in living if node.store.holds(place.digest)]
        is_kept = any(node.disk.catalog.sharers(place.digest) for node in holders)
        if not (is_kept or self.oracle.was_destroyed(place.digest)):
            self.oracle.violation(f"the content of {what} is lost", Failure.LOSS)
        # A crash can leave a private file without a location. The agent's next start deletes that, and no fake does.
        paths = writer.store.paths_of(place.digest)
        kept = [path for path in paths if not is_reserved(path) or writer.disk.catalog.place(path)]
        if kept and place.digest != self._common:
            self.oracle.violation(f"the content of {what} is still or again on that disk", Failure.WASTE)
