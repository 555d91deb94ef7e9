"""A `spore run` that the login user starts in a home directory, and continues on other hosts."""

import re
import shutil
import stat
import subprocess
from pathlib import Path

from tests.stress.fleet.fleet import Fleet
from tests.stress.fleet.hosts import LOGIN
from tests.support.paths import ROOT

TRAINER = Path(__file__).with_name("trainer.py")
LIBRARIES = ("numpy", "numpy.libs", "safetensors")
COMMAND = "python3 /srv/training/trainer.py"
STEP_LINE = re.compile(r"^step=.*", re.MULTILINE)


class Training:
    """One run. Each host has its project in the directory `~/NAME`."""

    def __init__(self, fleet: Fleet, name: str) -> None:
        self.fleet = fleet
        self.name = name
        self.logs: list[Path] = []  # of each attempt

    def train(self, host: str, last_step: int, observer: str) -> subprocess.Popen[bytes]:
        """Start an attempt that keeps running, and wait until `observer` reports its last save as durable."""
        attempt = self._start(host, f"{last_step} wait")

        def is_durable() -> bool:
            assert attempt.poll() is None, self.output()
            listed = self.fleet.as_user(observer, "spore runs")
            return re.search(rf"^{self.name} +\S+ +{last_step} ", listed, re.MULTILINE) is not None

        self.fleet.until(f"step {last_step} of {host} is durable", is_durable)
        weights = self.fleet.host(host).home / self.name / f"outputs/checkpoint-{last_step}/model.safetensors"
        assert stat.S_IMODE(weights.stat().st_mode) == 0o600
        return attempt

    def preempt(self, host: str, attempt: subprocess.Popen[bytes]) -> None:
        self.fleet.as_user(host, f"kill -TERM $(cat {self.name}/pid)")
        assert attempt.wait(120) == 75, self.output()

    def finish(self, host: str, last_step: int) -> None:
        """Check that all attempts together print the same steps as the program does without spore."""
        assert self._start(host, f"{last_step} exit").wait(300) == 0, self.output()
        alone = self.fleet.as_user(host, f"cd $(mktemp -d) && {COMMAND} {last_step} exit")
        assert STEP_LINE.findall(self.output()) == alone.splitlines(), self.output()

    def output(self) -> str:
        return "".join(log.read_text() for log in self.logs)

    def _start(self, name: str, arguments: str) -> subprocess.Popen[bytes]:
        host = self.fleet.host(name)
        _install_trainer(host.root / "srv/training")
        self.fleet.as_user(name, f"mkdir {self.name}")
        self.logs.append(host.home / self.name / "log")
        run = f"spore run --name {self.name} --dir outputs --resume-args '{{path}}' -- {COMMAND} {arguments}"
        return host.spawn(self.fleet.control.key, f"cd {self.name} && echo $$ >pid && exec {run} >log 2>&1", LOGIN)


def _install_trainer(folder: Path) -> None:
    """Copy the program, and its libraries from the training environment, which has the system's Python too."""
    if folder.exists():
        return
    (packages,) = ROOT.glob(".venv/trainers/lib/python3*/site-packages")
    for library in LIBRARIES:
        shutil.copytree(packages / library, folder / library, ignore=shutil.ignore_patterns("tests"))
    shutil.copy(TRAINER, folder)
