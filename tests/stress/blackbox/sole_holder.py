"""Unmounts, swaps, copies and rolls back the disks of a run's only holder, while days pass on its clock.

No file of the run may leave the holder's disk, and the run must be restorable whenever that disk is in its place. The
agent's hourly work runs several times a second here.
"""

import json
import os
import shutil
import subprocess
import time
import zlib
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from tests.stress.blackbox import trainer
from tests.stress.blackbox.attempts import Attempt
from tests.stress.blackbox.cluster import GUEST_SLOT, ISSUER, PATIENCE_SECONDS, Cluster, log, provisioned
from tests.stress.blackbox.oracle import Oracle
from tests.stress.blackbox.scenario import logging_history
from tests.stress.blackbox.training import RUNS, SETTINGS

RUN, INTERIM_RUN = "run-first", "run-interim"
NOTES = b"<notes> lr 3e-4"
SAVE_BYTES = 300_000
DAY_SECONDS = 86_400
CLEAN_UP_SECONDS = 1.0  # several rounds of the hourly work


class Home:
    """The holder, whose root is a mount of `volume`."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.top = cluster.directory
        self.volume = self.top / "volume"
        self.alerts = self.top / "alerts.jsonl"
        self.saves: dict[str, str] = {}  # the fingerprint of each run's last weights
        cluster.start([ISSUER])
        self.machine = cluster.machines[ISSUER]
        self.machine.stop()
        shutil.copytree(self.machine.disk, self.top / "early", ignore=shutil.ignore_patterns("*.sock"))
        shutil.move(self.machine.root, self.volume)
        self.machine.root.mkdir()
        (self.machine.disk / "alerts.yaml").write_text(f"to: {shutil.which('tee')} -a {self.alerts}\n")
        self.alerts.touch()
        # The agent has a mount namespace of its own, which must see the later mounts.
        subprocess.run(["mount", "--make-shared", self.machine.disk], check=True)
        self.mount(self.volume)
        self.start(days=0)
        self.train(RUN)
        self.output = self.read_output()
        assert "fingerprint" in self.output
        self.machine.stop()

    def mount(self, volume: Path) -> None:
        subprocess.run(["mount", "--bind", volume, self.machine.root], check=True)

    def unmount(self) -> None:
        subprocess.run(["umount", "--lazy", self.machine.root], check=True)

    def start(self, days: int = 2) -> None:
        self.machine.clock_seconds += days * DAY_SECONDS
        self.machine.ensure_running()

    def train(self, run: str) -> None:
        """Finish a run on a guest, which is then destroyed."""
        self.cluster.clocks = {GUEST_SLOT: self.machine.clock_seconds}
        self.cluster.add_guest(RUNS, node=f"gpu-{run}")
        guest = self.cluster.machines.pop(GUEST_SLOT)
        guest.project.mkdir()
        (guest.project / "notes.txt").write_bytes(NOTES + run.encode())
        env = guest.environment() | {"SPORE_DIR": str(guest.disk)}
        with Attempt(["--name", run], guest.project, trainer.FOLDERS, self.top / f"{run}.log", env) as attempt:
            self.saves[run] = attempt.ask(f"save {SAVE_BYTES}")["fingerprint"]
            assert attempt.end("exit 0") == 0, attempt.said()
        guest.destroy()

    def ask(self, *words: str) -> Any:
        return json.loads(self.machine.spore(*words, "--json").stdout or "{}")

    def until(self, condition: Callable[[], object], goal: str) -> None:
        deadline = time.monotonic() + PATIENCE_SECONDS
        while not condition():
            assert time.monotonic() < deadline, f"{goal}: see {self.top}"
            time.sleep(0.5)

    def restores(self, run: str) -> bool:
        target = self.top / "restored"
        shutil.rmtree(target, ignore_errors=True)
        self.machine.spore("restore", run, target)
        return [trainer.fingerprint(path.read_bytes()) for path in trainer.weights_in(target)] == [self.saves[run]]

    def read_output(self) -> str:
        return self.machine.spore("logs", RUN, "--all").stdout

    def expect_at_risk(self, run: str = RUN) -> None:
        self.until(lambda: f"{run} is at risk" in self.machine.spore("risk").stdout, "`risk` lists the run")
        assert self.ask("runs", run)["protection"] == "at_risk"
        time.sleep(CLEAN_UP_SECONDS)

    def expect_absence(self, run: str = RUN) -> None:
        self.expect_at_risk(run)
        self.until(lambda: run in self.ask("status")["store"]["changed"], "`status` names the run")

    def expect_all(self) -> None:
        for run in self.saves:
            self.until(lambda run=run: self.restores(run), f"{run} is restored")
        self.until(lambda: {row["protection"] for row in self.ask("runs")} == {"protected"}, "the copies count")
        self.until(lambda: not self.ask("status")["store"]["lacks_data"], "the alert ends")
        self.until(lambda: self.read_output().startswith(self.output), "the output is complete")

    def stored(self) -> set[str]:
        """Return the stored files, except the output's. Its last segment replaces the others, now or days later."""
        return {file.name for file in self.volume.glob(".spore/versions/*") if not _is_output_segment(file)}


def _is_output_segment(file: Path) -> bool:
    try:
        return zlib.decompress(file.read_bytes()).startswith(b'{"start": ')
    except zlib.error:
        return False


def mount_late(home: Home) -> None:
    """The machine boots twice without its disk, which is then mounted under the running agent."""
    home.unmount()
    for _ in range(2):
        home.machine.stop()
        home.start()
        home.expect_absence()
    home.until(lambda: "root_changed" in home.alerts.read_text(), "the alert is sent")
    doctor = home.machine.spore("doctor", networked=True)
    assert (doctor.code, "has changed" in doctor.stdout) == (1, True), doctor
    home.mount(home.volume)
    home.expect_all()


def unmount_while_running(home: Home) -> None:
    home.start()
    home.unmount()
    home.until(lambda: home.ask("status")["disk"]["trouble"], "`status` shows the problem")
    time.sleep(CLEAN_UP_SECONDS)
    home.mount(home.volume)
    home.expect_all()


def swap_root(home: Home) -> None:
    """Another run goes to an empty disk, which is adopted once the first disk is back. The clock must be right."""
    interim = home.top / "interim"
    interim.mkdir()
    home.mount(interim)
    home.start(days=0)
    home.train(INTERIM_RUN)
    home.machine.stop()
    home.unmount()
    home.start()
    home.expect_absence(INTERIM_RUN)
    assert home.machine.spore("adopt", interim).ok
    home.expect_all()


def copy_root(home: Home) -> None:
    home.unmount()
    home.volume = shutil.copytree(home.volume, home.top / "copy", copy_function=shutil.copyfile)
    home.mount(home.volume)
    home.start()
    home.expect_all()


def roll_back_root(home: Home) -> None:
    home.mount(home.top / "early/files")
    home.start()
    home.expect_absence()
    home.machine.stop()
    home.unmount()
    home.start()
    home.expect_all()


def roll_back_data_directory(home: Home) -> None:
    _forget(home)
    shutil.copytree(home.top / "early", home.machine.disk, ignore=shutil.ignore_patterns("files"), dirs_exist_ok=True)
    home.start()
    home.expect_all()


def lose_manifest_while_unmounted(home: Home) -> None:
    _forget(home)
    home.unmount()
    home.start()
    home.machine.stop()
    home.mount(home.volume)
    home.start()
    home.expect_all()


def _forget(home: Home) -> None:
    shutil.rmtree(home.machine.disk / "wal")
    for file in home.machine.disk.glob("manifest.db*"):
        file.unlink()


def move_clock(home: Home) -> None:
    for days in (30, -30):
        home.machine.stop()
        home.start(days)
        time.sleep(CLEAN_UP_SECONDS)
        home.expect_all()


Fault = Callable[[Home], None]
SHORT_PLAN = (mount_late, roll_back_data_directory)
LATER_FAULTS = (
    mount_late,
    unmount_while_running,
    copy_root,
    roll_back_root,
    roll_back_data_directory,
    lose_manifest_while_unmounted,
    move_clock,
)


def _flip_bit(home: Home) -> str:
    """Damage the run's notes as a disk does, and return the name of the stored file."""
    notes = NOTES + RUN.encode()
    file = next(path for path in home.volume.glob(".spore/versions/*") if notes in path.read_bytes())
    status = file.stat()
    file.write_bytes(file.read_bytes().replace(notes, b"=" + notes[1:]))
    os.utime(file, ns=(status.st_atime_ns, status.st_mtime_ns))
    return file.name


def run(directory: Path, faults: Sequence[Fault]) -> None:
    """Apply the faults, and finally flip a bit. Raises AssertionError."""
    oracle = Oracle()
    with logging_history(directory), provisioned(directory, oracle, SETTINGS, ()) as cluster:
        cluster.has_short_hours = True
        home = Home(cluster)
        durable = home.stored()
        for fault in faults:
            log.info("fault: %s", fault.__name__)
            fault(home)
            home.machine.stop()
            assert durable <= home.stored(), fault.__name__
        durable.remove(_flip_bit(home))
        home.start()
        home.machine.spore("verify")
        home.expect_at_risk()
        assert home.restores(RUN)
        assert durable <= home.stored()
    assert not oracle.violations()
