"""Machines without spore, for the line of `spore invite`, and a small stand-in for the bundle."""

import io
import os
import shutil
import subprocess
import sys
import tarfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import psutil

from node.base.host.release import release_name
from node.cli.demo.local_fleet import free_ports
from tests.support.clusters.agents import GENEROUS_SECONDS, tool
from tests.support.paths import ROOT

# All that the line and the tests' commands may use, besides curl or wget.
PROGRAMS = """sh env cat sha256sum uname getconf grep mkdir mktemp rm rmdir tar gzip sync mv ln cut tr sed od
sleep touch setsid"""


def add_bundle(directory: Path, machine: str = "", build: str = "0123456789") -> Path:
    """Give an issuer a bundle whose `spore` runs this checkout."""
    launcher = f'#!/bin/sh\nPYTHONPATH={ROOT} exec {sys.executable} -m node.cli "$@"\n'.encode()
    path = directory / f"bundles/spore-{release_name()}-{build}-linux-{machine or os.uname().machine}.tar.gz"
    path.parent.mkdir(exist_ok=True)
    entry = tarfile.TarInfo("bin/spore")
    entry.size, entry.mode = len(launcher), 0o755
    with tarfile.open(path, "w:gz") as archive:
        archive.addfile(entry, io.BytesIO(launcher))
    return path


@dataclass
class BareMachine:
    """A home directory and a PATH with only a few programs."""

    home: Path
    programs: Path
    env: dict[str, str]

    def paste(self, line: str, **more: str) -> subprocess.CompletedProcess[str]:
        options = {"cwd": self.home, "env": self.env | more, "timeout": GENEROUS_SECONDS}
        command = ["/bin/sh", "-c", line]
        return subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False, **options)

    def files(self) -> list[Path]:
        return [path for path in self.home.rglob("*") if path.is_symlink() or not path.is_dir()]

    def replace_program(self, name: str, script: str) -> None:
        (self.programs / name).unlink()
        (self.programs / name).write_text(f"#!/bin/sh\n{script}\n")
        (self.programs / name).chmod(0o755)

    def runs(self, argument: str) -> bool:
        """Whether a process of this machine has this argument."""
        for process in psutil.process_iter():
            with suppress(psutil.Error):
                if argument in process.cmdline() and process.environ().get("HOME") == str(self.home):
                    return True
        return False

    def destroy(self) -> None:
        """Freeze and then kill the processes that this machine's commands started, and delete its files."""
        ours = []
        for process in psutil.process_iter():
            with suppress(psutil.Error):
                if process.environ().get("HOME") == str(self.home):
                    process.suspend()
                    ours.append(process)
        for process in ours:
            with suppress(psutil.Error):
                process.kill()
        shutil.rmtree(self.home, ignore_errors=True)


@contextmanager
def bare_machine(folder: Path, downloader: str = "curl") -> Iterator[BareMachine]:
    home, programs = folder / "home", folder / "bin"
    home.mkdir(parents=True)
    programs.mkdir()
    (programs / downloader.replace("busybox", "wget")).symlink_to(tool(downloader))
    for name in PROGRAMS.split():
        (programs / name).symlink_to(tool(name))
    listen, closed = free_ports(2)
    env = {
        "HOME": str(home),
        "PATH": str(programs),
        "SYSTEMD_OFFLINE": "1",
        "SPORE_LISTEN": f"127.0.0.1:{listen}",
        "SPORE_METADATA_URL": f"http://127.0.0.1:{closed}",
        "http_proxy": f"http://127.0.0.1:{closed}",  # the agent ignores this variable, so the line must too
    }
    machine = BareMachine(home, programs, env)
    try:
        yield machine
    except BaseException:
        for log in home.rglob("*.log"):
            print(f"--- {log}", *log.read_text(errors="replace").splitlines()[-20:], sep="\n")
        raise
    finally:
        machine.destroy()
