"""A new user's first cluster, on machines that are network namespaces. The user types commands and edits no file."""

import json
import os
import shlex
import shutil
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from node.commands.workflows.background import is_locked
from node.commands.workflows.lifecycle import stop_agent
from tests.support.clusters.agents import GENEROUS_SECONDS
from tests.support.clusters.netns import Machines, machines
from tests.support.clusters.recipes import installed

pytestmark = pytest.mark.root
NAMES = ("a", "b", "c", "d", "home", "gpu")
MASQUERADE = "table ip nat { chain out { type nat hook postrouting priority 100; oifname eth0 masquerade; }; }"


class User:
    """Types commands on each machine. Every machine has its own home directory, so no command needs --dir."""

    def __init__(self, folder: Path, network: Machines) -> None:
        self.folder, self.network, self.env = folder, network, installed(folder)
        for name in NAMES:
            (folder / name).mkdir()
            network.run(name, "ip", "route", "add", "default", "via", network.address("router"))
        self._put_behind_nat("home")

    def _put_behind_nat(self, name: str) -> None:
        run, inside = self.network.run, self.network.inside(name)[-1]
        run(name, "ip", "link", "delete", "eth0")
        run("router", "ip", "link", "add", "lan", "type", "veth", "peer", "eth0", "netns", inside)
        for machine, device, address in (("router", "lan", "192.168.1.1/24"), (name, "eth0", "192.168.1.2/24")):
            run(machine, "ip", "address", "add", address, "dev", device)
            run(machine, "ip", "link", "set", device, "up")
        run(name, "ip", "route", "add", "default", "via", "192.168.1.1")
        run("router", "sh", "-c", "echo 1 >/proc/sys/net/ipv4/ip_forward")
        run("router", "nft", "-f", "-", stdin=MASQUERADE)

    def tries(self, machine: str, line: str) -> subprocess.CompletedProcess[str]:
        home, command = self.folder / machine, [*self.network.inside(machine), *shlex.split(line)]
        env = self.env | {"HOME": str(home)}
        done = subprocess.run(command, env=env, cwd=home, capture_output=True, text=True, timeout=200, check=False)
        print(f"{machine}$ {line[:100]}\n{done.stdout}{done.stderr}", end="")
        return done

    def types(self, machine: str, line: str) -> str:
        done = self.tries(machine, line)
        assert done.returncode == 0, f"{line} on {machine}: {done.stdout}{done.stderr}"
        return done.stdout

    def reads(self, machine: str, line: str) -> Any:
        return json.loads(self.types(machine, f"{line} --json"))

    def adds(self, machine: str, issuer: str, options: str = "") -> str:
        line = self.types(issuer, f"spore invite --node {machine} {options}").strip()
        self.types(machine, line)
        return line

    def sees(self, machine: str, *alive: str) -> None:
        def up() -> set[str]:
            return {
                peer["node"] for peer in self.reads(machine, "spore peers") if peer["state"] in ("alive", "suspect")
            }

        eventually(lambda: up() == {*alive})

    def directory(self, machine: str) -> Path:
        return self.folder / machine / ".spore"


def eventually(condition: Callable[[], object]) -> None:
    until = time.monotonic() + GENEROUS_SECONDS
    while not condition():
        assert time.monotonic() < until
        time.sleep(1)  # each attempt starts a command


@pytest.fixture
def user(tmp_path: Path) -> Iterator[User]:
    with machines(*NAMES, "router") as network:
        made = User(tmp_path, network)
        try:
            yield made
        finally:
            for directory in map(made.directory, NAMES):
                if (directory / "identity").is_dir():
                    stop_agent(directory, now=True)


def create_cluster(user: User) -> None:
    user.types("a", "spore init --node a --start")
    user.types("a", "spore config set max_disk_usage_percent 99")  # whatever the state of this machine's disk
    user.types("a", "spore config set min_free_disk_percent 1")
    for machine in ("b", "c"):
        user.adds(machine, "a")
    assert "only a can issue certificates" in user.types("a", "spore doctor")
    user.types("a", "spore config set hosts.b.issuer true")
    user.types("a", "spore issuer b")
    user.types("a", "spore put ../train.py --kind model --name first.pt --wait 2")


def add_machines_and_change_a_setting(user: User) -> None:
    for machine in ("d", "home"):
        user.adds(machine, "a")
    user.sees("c", "a", "b", "d", "home")
    user.types("home", "spore put ../train.py --kind model --name from-home.pt --wait 2")
    assert "20 MB/s by default" in user.types("home", "spore doctor")
    user.types("a", "spore config set bandwidth_limit '80 MB/s'")
    eventually(lambda: "limited to 80 MB/s" in user.types("home", "spore doctor"))


def lose_the_first_issuer(user: User) -> None:
    stop_agent(user.directory("a"), now=True)
    shutil.rmtree(user.directory("a"))
    user.sees("b", "c", "d", "home")
    assert "run `spore remove a`" in user.tries("b", "spore doctor").stdout
    user.types("b", "spore remove a")
    user.types("b", "spore config set hosts.c.issuer true")
    user.types("b", "spore issuer c")
    eventually(lambda: user.tries("b", "spore").stderr.startswith("all is well on b"))
    eventually(lambda: user.tries("d", "spore doctor").stdout.endswith("0 problems, 0 warnings\n"))


def rent_and_remove_a_guest(user: User) -> None:
    line = user.adds("gpu", "b", "--guest --write 'run7/*' --uses 5")
    user.types("gpu", "spore run --name run7 --dir out -- cp ../train.py out/result")
    assert user.tries("gpu", "spore get model/first.pt -o stolen").returncode == 1
    user.types("gpu", "spore doctor")
    user.types("b", "spore revoke gpu")
    user.types("b", "spore remove gpu")
    user.tries("gpu", "spore stop --now")
    assert user.tries("gpu", f"{line} --anew").returncode == 1
    eventually(lambda: user.tries("b", "spore").stderr.startswith("all is well on b"))


def uninstall(user: User) -> None:
    for machine in ("home", "b"):
        user.types(machine, "spore leave")
        shutil.rmtree(user.directory(machine))
    eventually(lambda: user.tries("c", "spore").stderr.startswith("all is well on c of fleet: 2 nodes up"))
    assert "only issuer" in user.tries("c", "spore leave").stderr
    for line in ("get model/first.pt -o first", "get model/from-home.pt -o second", "restore run7 out"):
        user.types("d", f"spore {line}")
    saved = {(user.folder / "d" / name).read_bytes() for name in ("first", "second", "out/result")}
    assert saved == {(user.folder / "train.py").read_bytes()}
    for machine in ("d", "c"):
        user.types(machine, "spore stop")
        assert not is_locked(user.directory(machine))
        shutil.rmtree(user.directory(machine))
    assert [os.listdir(user.folder / name) for name in ("a", "b", "c", "home")] == [[]] * 4


@pytest.mark.slow
def test_from_the_first_command_to_uninstalling(user: User) -> None:
    create_cluster(user)
    add_machines_and_change_a_setting(user)
    lose_the_first_issuer(user)
    rent_and_remove_a_guest(user)
    uninstall(user)
