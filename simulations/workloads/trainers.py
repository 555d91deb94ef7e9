"""Simulated trainers, which save checkpoint directories file by file and keep only the last one.

Once ingested, a directory is modelled as one file whose path ends in "/", as are its replicas. Only a directory that a
trainer completed may become an artifact. Other trainers save outside the watched directory and `put` each checkpoint,
usually as `rotated`, so that the origin also deletes its copy once newer ones are durable.
"""

from random import Random

from protocol.effects import INLINE_BYTES_MAX
from protocol.names import called, is_folder, is_folder_path
from protocol.values import Digest, State
from simulations.checks.failures import Failure
from simulations.engine.disks import folder_digest
from simulations.fakes.node import SimNode
from simulations.fakes.watcher import FOLDERS, LAST_FILE
from simulations.workloads.clients import Clients

FILES = ("model", "optimizer", LAST_FILE)
FILE_MS = (20, 1_500)  # from one file to the next
STEP_MS = (500, 3_000)  # between checkpoints, and from a crash to the restart
STEPS = 8  # per training run, which then restarts


class Trainers:
    """Runs the trainers. `complete` has the digests of all directories that were ever complete."""

    def __init__(self, clients: Clients) -> None:
        self.clients = clients
        self.env = clients.env
        self.random = Random(f"{clients.seed}/trainers")
        self.hooks = Random(f"{clients.seed}/hooks")
        self.complete: dict[Digest, None] = {}

    def schedule(self) -> None:
        for number in range(self.clients.options.trainers):
            node = self.clients.nodes[self.random.choice(sorted(self.clients.nodes))]
            size = self.random.choice((1 << 10, 1 << 20, 4 << 20))
            begins_ms = self.random.randint(*STEP_MS)
            self.env.schedule.after(begins_ms, self._save, node, f"run{number}", 0, size, ())
        for number in range(self.clients.options.hooks):
            self.env.schedule.after(self.hooks.randint(*STEP_MS), self._hook, None, f"hook{number}", 0)

    def _hook(self, node: SimNode | None, run: str, step: int) -> None:
        """Put the next checkpoint as a training callback would, on another machine if this one is down.

        Sometimes the watched directory already has the same file, as when a container mounts it at another path.
        """
        up = [each for _, each in sorted(self.clients.nodes.items()) if each.up]
        if self.env.schedule.now_ms > self.clients.options.busy_ms:
            return
        if up:
            node = node if node is not None and node.up else self.hooks.choice(up)
            path, digest = f"checkpoints/{run}/step-{step}", self.hooks.randbytes(32)
            size = self.hooks.choice((INLINE_BYTES_MAX, INLINE_BYTES_MAX + 1))
            if self.hooks.random() < 0.2 and path not in node.store.files:
                node.count_hit("put_over_own_file")
                node.watcher.user_writes(path, digest, size)
            self.clients.ask_put(node, f"checkpoint/{path}", digest, size, rotated=self.hooks.random() < 0.9)
        step = step + 1 if self.hooks.random() < 0.95 else 0
        self.env.schedule.after(self.hooks.randint(*STEP_MS), self._hook, node, run, step)

    def _save(self, node: SimNode, run: str, step: int, size: int, saved: tuple[Digest, ...]) -> None:
        """Write a checkpoint's next file, or crash and later restart the save from an empty directory."""
        if node.gone or self.env.schedule.now_ms > self.clients.options.busy_ms:
            return
        folder = f"{FOLDERS}{run}/step-{step}/"
        written = [node.store.files.get(folder + name) for name in FILES[: len(saved)]]
        # the machine was restored
        if self.random.random() < 0.05 or tuple(file and file.digest for file in written) != saved:
            node.count_hit("trainer_died")
            again = self.random.choice((step, step, 0))
            self.env.schedule.after(self.random.randint(*STEP_MS), self._save, node, run, again, size, ())
        elif not saved and not self._remove(node, folder):
            self.env.schedule.after(self.random.randint(*STEP_MS), self._save, node, run, step, size, ())
        else:
            digest = self.random.randbytes(32)
            node.watcher.user_writes(folder + FILES[len(saved)], digest, size)
            self._saved(node, run, step, size, (*saved, digest))

    def _saved(self, node: SimNode, run: str, step: int, size: int, saved: tuple[Digest, ...]) -> None:
        pause = FILE_MS
        if len(saved) == len(FILES):
            self.complete[folder_digest(saved)] = None
            node.count_hit("folder_saved")
            self._remove(node, f"{FOLDERS}{run}/step-{(step - 1) % STEPS}/")
            step, saved, pause = (step + 1) % STEPS, (), STEP_MS
        self.env.schedule.after(self.random.randint(*pause), self._save, node, run, step, size, saved)

    def _remove(self, node: SimNode, folder: str) -> bool:
        """Delete a checkpoint directory, unless that would destroy the last copy of an accepted version."""
        paths = [path for path in node.store.files if path.startswith(folder)]
        if not all(self.clients.may_rotate(node, path) for path in paths):
            return False
        for path in paths:
            node.watcher.user_removes(path)
        return True

    def judge(self) -> None:
        """Check that only complete directories became artifacts, and that none is stored as a file."""
        oracle = self.env.oracle
        for record in oracle.records.values():
            if is_folder(record.name) and record.state is State.LIVE and record.digest not in self.complete:
                oracle.violation(
                    f"an incomplete checkpoint was recorded as {called(record.name)}", Failure.WRONG_CONTENT
                )
        for node in self.clients.nodes.values():
            for path, file in node.store.below(FOLDERS).items():
                if is_folder_path(path) != (file.digest in self.complete):
                    oracle.violation(
                        f"{node.name} stores a directory artifact as a file, or the reverse: {path}",
                        Failure.WRONG_CONTENT,
                    )

    def unconverged(self) -> list[str]:
        """Describe the complete directories that are no artifacts yet. A refused one waits for the next scan."""
        known = {record.digest for record in self.env.oracle.records.values()}
        return [
            f"{node.name} has not ingested {path}"
            for node in self.clients.nodes.values()
            if node.up and not node.store.shared  # a shared-root peer may have claimed it
            for path, file in node.store.below(FOLDERS).items()
            if is_folder_path(path) and file.digest not in known
        ]
