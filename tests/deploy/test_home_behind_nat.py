"""The commands of the spot guide, with real SSH servers and a home that accepts no connection."""

import os
import re
import shlex
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import psutil
import pytest

from node.base.ipc.client import Client
from tests.docs.pages import read, section
from tests.support.clusters.bare_machines import BareMachine, add_bundle, bare_machine
from tests.support.clusters.netns import Machines, machines
from tests.support.clusters.rented import Machine
from tests.support.paths import ROOT
from tests.support.servers.sshd import Sshd, sshd_in

pytestmark = pytest.mark.root
until = Machine.until

GUIDE = read("guides/spot-instances.md")
FIRST_RUN = section(GUIDE, "Train on a rented machine")
BACKGROUND_RUN = section(GUIDE, "A home behind NAT")
INIT, BUILD, WATCH, INVITE = re.findall(r"^home\$ (.*)", FIRST_RUN, re.MULTILINE)
ENTER, RUN, SAFE = re.findall(r"^gpu\$ (.*)", FIRST_RUN, re.MULTILINE)
LINE = "env SPORE_TOKEN=spore1-… sh -c '…' spore"
# Saves one step for each file `go-STEP` in the home directory, and finishes after the third.
TRAINER = """import pathlib, time
state = pathlib.Path("outputs/step")
done = int(state.read_text()) if state.exists() else 0
print("starting after", done, flush=True)
for step in range(done + 1, 4):
    while not (pathlib.Path.home() / f"go-{step}").exists():
        time.sleep(0.1)
    pathlib.Path("outputs/weights").write_text(str(step) * 3_000_000)
    state.write_text(str(step))
"""
HOOK = f"""import pathlib, sys
sys.path.insert(0, "{ROOT}/client")
from spore.hooks import Run
run = Run("project-1", wait=1, required=True)
run.after_save("outputs/weights")
assert pathlib.Path(run.resume()).read_text().startswith("3")
"""
# Each host adds its share of six further steps.
RANK = """import os, pathlib, sys, time
done = int(os.environ.get("SPORE_RESUME_FROM", "-0").rpartition("-")[2])
if done:
    pathlib.Path(f"outputs/step-{done}/rank{sys.argv[1]}.bin").read_text()
print("starting after", done, flush=True)
for step in range(done + 1, done + 7):
    os.mkdir(f"outputs/step-{step}")
    pathlib.Path(f"outputs/step-{step}/rank{sys.argv[1]}.bin").write_text(f"{step} {sys.argv[1]}")
    time.sleep(1)
"""


@dataclass
class Host:
    net: Machines
    name: str
    machine: BareMachine
    sshd: Sshd

    def types(self, command: str, exit_code: int = 0) -> subprocess.CompletedProcess[str]:
        words = [*self.net.inside(self.name), "env", f"PATH={self.machine.env['PATH']}", "sh", "-c", command]
        done = self.machine.paste(shlex.join(words), PATH=os.environ["PATH"])
        assert done.returncode == exit_code, done.stdout + done.stderr
        return done

    def login(self) -> str:
        """Return the quoted command that a provider would show."""
        address = self.net.address(self.name)
        known = self.sshd.folder / "known"
        known.write_text(f"[{address}]:{self.sshd.port} {self.sshd.host_key}\n")
        return f"'ssh root@{address} -p {self.sshd.port} -i {self.sshd.key} -F none -o UserKnownHostsFile={known}'"

    def train(self, line: str) -> None:
        self.start(line, RUN)
        self.prints("starting after")

    def start(self, line: str, run: str) -> None:
        self.types(f"exec >train.log 2>&1; {ENTER} && {run.replace(LINE, line.strip())} &")

    def ends_safely(self, safe: str = SAFE) -> None:
        self.prints("finished, and its files are safe")
        until(lambda: not self.machine.runs("--input"), "`spore run` has exited")
        self.types(f". ./.profile; {safe}")

    def prints(self, text: str) -> None:
        until(lambda: text in (self.machine.home / "train.log").read_text(), f"{self.name} prints {text!r}")

    def receives(self, step: int) -> None:
        def has_files() -> bool:
            with Client(self.machine.home / ".spore") as client:
                return any(row["name"] == "project-1" and row["files"] for row in client.ask("watches"))

        until(has_files, "the run has a snapshot")
        restoring = "spore restore project-1 fetched >&2; cat fetched/step; true"
        until(lambda: self.types(restoring).stdout == str(step), f"{self.name} has step {step}")


@contextmanager
def host(net: Machines, name: str, folder: Path) -> Iterator[Host]:
    with (
        bare_machine(folder / name) as machine,
        sshd_in(folder / name / "sshd", net.address(name), net.inside(name)) as sshd,
    ):
        del machine.env["SPORE_LISTEN"]
        machine.env["SPORE_SYNC_MAX_DISK_USAGE"] = "99"
        (machine.programs / "python").symlink_to(sys.executable)
        if not name.startswith("gpu"):
            machine.env["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
            net.run(name, "ip", "route", "add", "default", "dev", "eth0")
            rule = f"ip saddr {{ {net.address('gpu1')}, {net.address('gpu2')} }} tcp flags & (syn | ack) == syn drop"
            chain = f"chain in {{ type filter hook input priority 0; {rule}; }}"
            net.run(name, "nft", "-f", "-", stdin=f"table inet nat_router {{\n{chain}\n}}\n")
        try:
            yield Host(net, name, machine, sshd)
        finally:
            net.run(name, "ip", "link", "set", "eth0", "down")  # a lost machine closes no connection
            sshd.kill_sessions()


@pytest.fixture
def home(tmp_path: Path) -> Iterator[Host]:
    with machines("home", "nas", "gpu1", "gpu2") as net, host(net, "home", tmp_path) as home:
        (home.machine.home / "project").mkdir()
        (home.machine.home / "project/train.py").write_text(TRAINER)
        (home.machine.home / "project/hooked.py").write_text(f"import train\n{HOOK}")
        (home.machine.home / "project/rank.py").write_text(RANK)
        (home.machine.home / "project/train.sh").write_text("#!/bin/sh\nexec python -m train\n")
        (home.machine.home / "project/train.sh").chmod(0o755)
        home.types(INIT)
        add_bundle(home.machine.home / ".spore")  # instead of BUILD, which needs the internet
        home.types(WATCH)
        yield home


def invite(home: Host, *hosts: Host) -> str:
    options = [f"--ssh {each.login()}" for each in hosts]
    if len(hosts) > 1:
        options.append(f"--uses {len(hosts)}")
    done = home.types(INVITE.replace("--ssh gpu", " ".join(options)))
    assert "matches nothing" not in done.stderr
    return done.stdout


@pytest.mark.main
def test_the_guide_trains_loses_the_machine_and_continues(home: Host, tmp_path: Path) -> None:
    with host(home.net, "gpu1", tmp_path) as gpu:
        gpu.train(invite(home, gpu))
        gpu.types("touch go-1")
        home.receives(1)
    with host(home.net, "gpu2", tmp_path) as gpu:
        gpu.types("touch go-2 go-3")
        gpu.train(invite(home, gpu))
        gpu.prints("starting after 1")
        gpu.ends_safely()
    home.receives(3)


def test_the_spot_guide_trains_in_the_background_and_ends_safely(home: Host, tmp_path: Path) -> None:
    (inviting,) = re.findall(r"^home\$ (.*)", BACKGROUND_RUN, re.MULTILINE)
    *training, safe = re.findall(r"^gpu\$ (.*)", BACKGROUND_RUN, re.MULTILINE)
    with host(home.net, "gpu1", tmp_path) as gpu:
        line = home.types(inviting.replace("root@203.0.113.7:40022", gpu.login())).stdout
        gpu.types("touch go-1 go-2 go-3 train.log")
        gpu.types("\n".join(training).replace("LINE", line.strip()))
        gpu.ends_safely(safe)


@pytest.mark.slow
def test_the_guides_token_accepts_the_saves_of_a_hook(home: Host, tmp_path: Path) -> None:
    with host(home.net, "gpu1", tmp_path) as gpu:
        gpu.types("touch go-1 go-2 go-3")
        gpu.start(invite(home, gpu), RUN.replace("train.py", "hooked.py"))
        gpu.ends_safely()


@pytest.mark.slow
def test_the_remedy_for_code_in_the_runs_directory_works(home: Host, tmp_path: Path) -> None:
    with host(home.net, "gpu1", tmp_path) as gpu:
        run = f"{invite(home, gpu).strip()} run --name project-1 --input code=."
        refusal = gpu.types(f"{ENTER} && {run} --dir . -- python train.py", exit_code=2).stderr
        remedy = re.findall(r"`(--dir .*?)`", refusal)[-1]
        gpu.types("touch go-1 go-2 go-3 && mkdir -p project/outputs/outputs")
        gpu.types(f"cd project && {run} {remedy} >~/train.log 2>&1")
        gpu.ends_safely()


@pytest.mark.slow
def test_hosts_with_their_own_invitations_train_together(home: Host, tmp_path: Path) -> None:
    for done in (0, 6):
        folder = tmp_path / str(done)
        for name in ("gpu1", "gpu2"):
            home.net.run(name, "ip", "link", "set", "eth0", "up")
        with host(home.net, "gpu1", folder) as first, host(home.net, "gpu2", folder) as second:
            for rank, gpu in enumerate((first, second)):
                command = f"--again --hosts 2 --host-rank {rank} -- python rank.py {rank}"
                gpu.start(invite(home, gpu), RUN.replace("-- python train.py", command))
            for gpu in (first, second):
                gpu.prints(f"starting after {done}")
                gpu.ends_safely()


@pytest.mark.soak
def test_a_run_outlasts_a_sleeping_and_a_restarted_home(home: Host, tmp_path: Path) -> None:
    with host(home.net, "gpu1", tmp_path) as gpu:
        assert re.search("warning +ports .* private address", home.types("spore doctor").stdout)
        assert "add --ssh HOST to the invitation" in gpu.types(invite(home), exit_code=1).stderr
        line = invite(home, gpu)
        gpu.train(line)
        (address,) = re.findall(r"_a=([\d.:]+)", line)
        home.net.block("home", "gpu1", gpu.sshd.port)
        gpu.types("touch go-1")
        until(lambda: address not in home.net.run("gpu1", "ss", "-ltn"), "the stale session has released the port")
        for name in ("home", "gpu1"):
            home.net.run(name, "nft", "delete", "table", "inet", "spore")
        home.receives(1)

        psutil.Process(int((home.machine.home / ".spore/agent.pid").read_text())).kill()
        gpu.types("touch go-2")
        home.types("spore start")
        home.receives(2)
        home.types("spore restart")
        gpu.types("touch go-3")
        gpu.prints("project-1 finished, and its files are safe")
        gpu.types(".local/bin/spore renew")


@pytest.mark.soak
def test_guests_and_members_reach_every_node_of_a_growing_cluster(home: Host, tmp_path: Path) -> None:
    net = home.net
    with host(net, "nas", tmp_path) as nas, host(net, "gpu1", tmp_path) as gpu, host(net, "gpu2", tmp_path) as member:
        gpu.train(invite(home, gpu, member))
        nas.types(home.types("spore invite --node nas").stdout)
        until(lambda: "connected to home, nas" in gpu.types(".local/bin/spore doctor; true").stdout, "it reaches nas")
        gpu.types("touch go-1 go-2 go-3")
        gpu.prints("project-1 finished, and its files are safe")
        nas.receives(3)

        member.types(home.types(f"spore invite --node gpu2 --ssh {member.login()}").stdout)
        home.types("spore config get hosts.gpu2.address", exit_code=1)
        member.types("echo 1 >best.pth && .local/bin/spore put best.pth --kind model --wait 2")
        member.types(".local/bin/spore leave --copies 1")
