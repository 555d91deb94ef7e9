"""The whole self-play loop on the cluster of the example hosts file, while its spot hosts are replaced.

A replacement has the name of its predecessor and an empty disk, and creates its database at the same path.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest
import yaml

from node.demo import local_fleet
from node.demo.local_fleet import LocalFleet, free_ports
from tests.support.agents import GENEROUS_SECONDS, ROUTING, announce_no_more_writes, holds, running
from tests.support.paths import ROOT
from tests.support.self_play import Workers, create, marks_in

pytestmark = pytest.mark.processes
SPOT_HOSTS = ("vast-3090-1", "runpod-spot-1")
TRAINER = "nebius-h100-1"
GAMES, MODEL = "games/selfplay.db", "models/best.pth"
NOTICE_SECONDS = LOSS_SECONDS_MAX = 5.0
LARGE_MIB = 9  # such a database has only a stream, and no whole versions


@contextmanager
def example_cluster(folder: Path) -> Iterator[LocalFleet]:
    """Run the example with local addresses, paths and limits. Its backup host is down."""
    example = yaml.safe_load((ROOT / "distributed_hosts.yaml").read_text())
    for host in example["hosts"].values():
        if host.pop("address", None) is None:
            host["address"] = None
        if "root" in host:
            host["root"] = f"{folder}{host['root']}"
            os.makedirs(host["root"], exist_ok=True)
        for setting in ("advertise", "ssh", "max_disk_usage_percent"):
            host.pop(setting, None)
    routing = {**dict.fromkeys(ROUTING), **example["sync_routing"], **local_fleet.ROUTING}
    routing["bandwidth_limit_mbps"] = None
    (backup,) = routing["allowed_external_storage"]
    backup.update(host="127.0.0.1", ssh={"port": free_ports(1)[0]})
    env = {"SPORE_METADATA_URL": f"http://127.0.0.1:{free_ports(1)[0]}"}
    with running(example["hosts"], {"kinds": example["kinds"]}, env=env, **routing) as fleet:
        try:
            yield fleet
        finally:
            for name in fleet.nodes:
                fleet.kill(name)


class Loop:
    """With `is_timed`, it checks the promised seconds. Otherwise it relies on what the agents report as durable."""

    def __init__(self, fleet: LocalFleet, stack: ExitStack, is_timed: bool) -> None:
        self.fleet = fleet
        self.stack = stack
        self.is_timed = is_timed
        self.workers: dict[str, Workers] = {}
        self.promised: dict[str, set[bytes]] = {}  # the games that must arrive, by machine

    def play(self, host: str, mib: int) -> None:
        path = self.fleet.nodes[host].root / GAMES
        create(path, mib)
        self.workers[host] = self.stack.enter_context(Workers(path, 2, 0.4))

    def await_games(self, host: str, count: int) -> None:
        workers = self.workers[host]
        total = len(workers.games()) + count
        self.fleet.until(lambda: len(workers.games()) >= total, f"{host} plays", GENEROUS_SECONDS)

    def durable_games(self, host: str) -> set[bytes]:
        games = set(self.workers[host].games())
        self.fleet.until(lambda: self.fleet.where(host, f"game/{host}/{GAMES}"), "it is known", GENEROUS_SECONDS)
        self.fleet.spore(host, "wait", f"game/{host}/{GAMES}", "--copies", "2")
        return games

    def end_with_notice(self, host: str) -> set[bytes]:
        """The workers play on during the first part of the notice."""
        agent = self.fleet.nodes[host].process
        assert agent is not None
        agent.terminate()
        deadline = time.monotonic() + NOTICE_SECONDS
        if self.is_timed:
            self.await_games(host, 5)
        self.workers[host].stop()
        with suppress(subprocess.TimeoutExpired):
            agent.wait(deadline - time.monotonic())
        return set(self.workers[host].games())

    def end_with_flush(self, host: str) -> set[bytes]:
        """Give the agent as long as its final flush takes."""
        self.workers[host].stop()
        announce_no_more_writes(self.fleet.nodes[host].folder)
        assert self.fleet.terminate(host) == 0
        return set(self.workers[host].games())

    def end_without_notice(self, host: str) -> set[bytes]:
        if self.is_timed:
            limit = time.monotonic() - LOSS_SECONDS_MAX
            return {mark for mark, committed_at in self.workers[host].games().items() if committed_at < limit}
        games = self.durable_games(host)
        self.await_games(host, 2)
        return games

    def is_name_free(self, host: str) -> bool:
        peers = [*self.fleet.ask("coordinator", "peers"), *self.fleet.ask("hetzner-sp-1", "peers")]
        return all(peer["state"] in ("down", "left") for peer in peers if peer["node"] == host)

    def replace(self, host: str, has_notice: bool) -> None:
        fleet = self.fleet
        self.await_games(host, 50 if self.is_timed else 5)
        with_notice = self.end_with_notice if self.is_timed else self.end_with_flush
        games = with_notice(host) if has_notice else self.end_without_notice(host)
        fleet.kill(host)
        self.workers[host].stop()
        assert games
        assert not self.workers[host].errors
        self.promised[f"machine {len(self.promised)}, {host}, notice: {has_notice}"] = games
        shutil.rmtree(fleet.nodes[host].folder)
        fleet.until(lambda: self.is_name_free(host), f"the issuers know that {host} is gone", GENEROUS_SECONDS)
        token = json.loads(fleet.spore("coordinator", "token", "--ephemeral", "--json").stdout)["token"]
        fleet.spore(host, "join", token, "--node", host)
        fleet.start(host)

    def missing_games(self) -> dict[str, int]:
        """Download all databases on the trainer, and count the promised games that they lack."""
        output = self.fleet.folder / "training-games"
        shutil.rmtree(output, ignore_errors=True)
        done = self.fleet.spore(TRAINER, "get", "game/", "-o", str(output), check=False)
        if done.returncode:
            return {done.stderr: 0}
        read = set().union(*map(marks_in, list(output.rglob("selfplay.db*"))))
        return {machine: len(games - read) for machine, games in self.promised.items() if games - read}

    def train(self) -> None:
        fleet = self.fleet
        for host in SPOT_HOSTS:
            self.await_games(host, 1)
            self.promised[f"the present {host}"] = set(self.workers[host].games())
        deadline = time.monotonic() + GENEROUS_SECONDS
        while missing := self.missing_games():
            assert time.monotonic() < deadline, f"{missing}\n{fleet.spore(TRAINER, 'ls').stdout}"
            time.sleep(2)
        model = os.urandom(100_000)
        path = Path(fleet.hosts[TRAINER]["root"], MODEL)
        path.parent.mkdir(exist_ok=True)
        path.write_bytes(model)
        for name, host in fleet.hosts.items():
            if host["role"] == "selfplay":
                holds(fleet, name, MODEL, model)


def run_loop(folder: Path, rounds: int, is_timed: bool) -> None:
    with example_cluster(folder) as fleet, ExitStack() as stack:
        loop = Loop(fleet, stack, is_timed)
        for host, mib in zip(SPOT_HOSTS, (0, LARGE_MIB), strict=True):
            loop.play(host, mib)
        for number in range(rounds):
            for position, host in enumerate(SPOT_HOSTS):
                loop.replace(host, has_notice=(number + position) % 2 == 0)
                loop.play(host, LARGE_MIB * ((number // 3 + position) % 2))
            loop.train()


def test_the_games_of_replaced_hosts_reach_the_trainer_and_its_model_reaches_all_players(tmp_path: Path) -> None:
    run_loop(tmp_path, rounds=1, is_timed=False)


@pytest.mark.soak
@pytest.mark.timeout(900)
def test_a_notice_of_five_seconds_saves_every_game_and_no_notice_loses_at_most_five_seconds(tmp_path: Path) -> None:
    run_loop(tmp_path, rounds=6, is_timed=True)


def test_a_replacement_keeps_the_games_that_only_its_predecessors_stream_has() -> None:
    """A small database gets a whole version once an hour here, and its stream has no sample to detect a reset."""
    with running(auto_sync_interval_seconds=3600, snapshot_seconds_min=3600) as fleet:
        node = fleet.nodes["c"]
        output = fleet.folder / "output"
        shutil.copytree(node.folder / "identity", fleet.folder / "image/identity")
        shutil.copy(node.folder / "distributed_hosts.yaml", fleet.folder / "image")

        def can_read(games: set[bytes], count: int) -> bool:
            shutil.rmtree(output, ignore_errors=True)
            fleet.spore("a", "get", "game/", "-o", str(output), check=False)
            time.sleep(0.5)
            paths = list(output.rglob("selfplay.db*"))
            return len(paths) >= count and games <= set().union(*map(marks_in, paths))

        create(node.root / GAMES, 0)
        with Workers(node.root / GAMES, 1, 0.2) as workers:
            fleet.until(lambda: can_read(set(), 1), "the first copy arrives", GENEROUS_SECONDS)
            total = len(workers.games()) + 10
            fleet.until(lambda: len(workers.games()) >= total, "c plays on", GENEROUS_SECONDS)
        games = set(workers.games())
        fleet.until(lambda: can_read(games, 1), "the games arrive", GENEROUS_SECONDS)
        fleet.kill("c")
        shutil.rmtree(node.folder)
        (fleet.folder / "image").rename(node.folder)
        fleet.start("c")
        create(node.root / GAMES, 0)
        with Workers(node.root / GAMES, 1, 0.2) as workers:
            games |= set(fleet.until(workers.games, "the replacement plays", GENEROUS_SECONDS))
            fleet.until(lambda: can_read(games, 2), "the games of both machines can be read", GENEROUS_SECONDS)
