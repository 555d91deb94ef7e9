"""The fixture `set_up`, which runs a test in each documented way to keep runs.

- `fleet`: two persistent members, and rented machines that join as ephemeral members.
- `home`: one member, and rented machines that join as guests.
- `to`: no cluster, and `--to` with a directory on another file system.
"""

import json
import subprocess
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import cache, cached_property
from pathlib import Path
from typing import Any

import pytest

from node.base.ipc.client import Client
from node.cli.demo.local_fleet import LocalFleet
from tests.support.clusters.agents import running
from tests.support.clusters.rented import KEEPERS, SPORE, Machine, token_of
from tests.support.disks.loop_disks import loop_disk

MEMBERS = {"fleet": KEEPERS, "home": {"home": {}}, "to": {}}


def set_ups(main: str, without: str = "") -> pytest.MarkDecorator:
    """Run a test in the set-up `main`, and in the long tier in the others. `without` lacks the feature."""
    others = [pytest.param(kind, marks=pytest.mark.soak) for kind in MEMBERS if kind not in (main, without)]
    return pytest.mark.parametrize("set_up", [main, *others], indirect=True)


class SetUp:
    """The tests of a module share one, so their runs and machines need names of their own. `to` has no `fleet`."""

    def __init__(self, kind: str, folder: Path, stack: ExitStack) -> None:
        self.kind = kind
        self.members = list(MEMBERS[kind])
        self.to: tuple[str, ...] = ()
        self._folder = folder
        self._stack = stack
        self._shared: dict[str, Machine] = {}
        if self.members:
            self.fleet = stack.enter_context(running(MEMBERS[kind]))
        else:
            runs = stack.enter_context(loop_disk(folder, 1 << 30)).at / "my runs"
            runs.mkdir()
            self.to = ("--to", str(runs))

    @cached_property
    def token(self) -> str:
        """One for all machines, as the guests of one job need."""
        if self.kind == "fleet":
            return token_of(self.fleet)
        return str(
            self.fleet.ask("home", "token", ttl_seconds=86_400, uses=1_000, guest=True, write=["watch/*"])["token"]
        )

    def join(self, machine: Machine, node: str) -> Machine:
        machine.to = self.to
        return machine if self.to else machine.join(self.token, node)

    def rent(self, disk: Path, node: str) -> Machine:
        return self.join(Machine(disk), node)

    def shared(self, node: str = "gpu") -> Machine:
        """Return a machine that the module's tests share."""
        if node not in self._shared:
            self._shared[node] = self._stack.enter_context(self.rent(self._folder / node, node))
        return self._shared[node]

    def command(self, *words: object) -> list[str]:
        """Return a command line of the user's own computer."""
        if self.to:
            return [*SPORE, *map(str, words), *self.to, "--dir", str(self._folder / "laptop")]
        return self.fleet.command(self.members[-1], *map(str, words))

    def spore(self, *words: object, check: bool = True) -> subprocess.CompletedProcess[str]:
        done = LocalFleet.run(self.command(*words))
        assert not (check and done.returncode), done.stderr
        return done

    def runs(self) -> Any:
        return json.loads(self.spore("runs", "--json").stdout) if self.to else self.fleet.ask(self.members[-1], "runs")

    def snapshots(self, machine: Machine, name: str) -> Any:
        """List a run as a machine knows it."""
        if self.to:
            return json.loads(self.spore("restore", name, "--list", "--json").stdout)
        with Client(machine.data) as client:
            return client.ask("snapshots", name=name)


@pytest.fixture(scope="module")
def started_set_ups(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[[str], SetUp]]:
    with ExitStack() as stack:
        yield cache(lambda kind: SetUp(kind, tmp_path_factory.mktemp(kind), stack))


@pytest.fixture
def set_up(request: pytest.FixtureRequest, started_set_ups: Callable[[str], SetUp]) -> SetUp:
    return started_set_ups(request.param)
