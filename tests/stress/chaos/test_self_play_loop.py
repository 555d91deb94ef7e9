"""The whole self-play loop on the cluster of the example hosts file, while its spot hosts are replaced.

The loop is judged only by the files that its programs find and open. A replacement has an empty disk and either its
predecessor's name or an unlisted one, and creates its database at the same path.
"""

import shutil
import subprocess
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from itertools import chain, repeat
from pathlib import Path

import pytest

from node.cli.demo.local_fleet import LocalFleet
from tests.support.clusters.agents import GENEROUS_SECONDS, announce_no_more_writes, running
from tests.support.clusters.example_fleet import example_cluster, replace_player, root_of, wait_for_copies
from tests.support.programs import self_play_programs as programs
from tests.support.programs.self_play import Workers, create, marks_in
from tests.support.programs.self_play_programs import BEST, GAMES, MODEL, NEW_SCHEMA, OLD_SCHEMA

pytestmark = [pytest.mark.processes, pytest.mark.release("self-play")]
SPOT_HOSTS = ("vast-3090-1", "runpod-spot-1")
# Only the first trainer merges and cleans up. The second depends on its replicas for all games ever played.
TRAINERS = ("nebius-h100-1", "gh200-a")
PLAYER_WITH_OLD_LINK = "hetzner-sp-1"
PLAYER_WITH_CUT_OFF_COPY = "vultr-sp-1"
OLD_MODEL = "models/baseline.pth"
DEFAULT_GAMES = "games/selfplay.db"  # matches the default kinds
NOTICE_SECONDS = LOSS_SECONDS_MAX = 5.0
LARGE_GAMES = 480  # over 9 MiB: such a database has only a stream, and no whole versions
EXPORT_CHECK_SECONDS = 3.0  # long enough for the agent to accept the temporary file
POLL_SECONDS = 0.5
TRAINING_SECONDS = 8.0  # an agent rebuilds a migrated replica once it has been unread for 5 s, or else after a minute


def eventually_none(find_faults: Callable[[], object], what: str, pause_seconds: float = POLL_SECONDS) -> None:
    """Wait until there are no faults. After a few quick tries, pause for `pause_seconds` between two tries."""
    pauses = chain(repeat(POLL_SECONDS, 6), repeat(pause_seconds))
    deadline = time.monotonic() + GENEROUS_SECONDS
    while faults := find_faults():
        assert time.monotonic() < deadline, f"{what}: {faults}"
        time.sleep(next(pauses))


class Loop:
    """With `is_timed`, it checks the promised seconds. Otherwise it relies on what the agents report as durable."""

    def __init__(self, fleet: LocalFleet, stack: ExitStack, is_timed: bool) -> None:
        self.fleet = fleet
        self.stack = stack
        self.is_timed = is_timed
        self.workers: dict[str, Workers] = {}  # by running spot host
        self.promised: dict[str, set[str]] = {}  # the games that must arrive, by machine
        self.exports: dict[str, list[str]] = {}  # the games in each training set
        self.promotions = 0

    def root(self, host: str) -> Path:
        return root_of(self.fleet, host)

    # --- players ---

    def play(self, host: str, is_large: bool, schema: int) -> None:
        path = self.root(host) / GAMES
        first_games = programs.store(path, LARGE_GAMES if is_large else 1, schema)
        self.promise(f"the first games of {host}", set(first_games))
        programs.link_best(self.root(host))
        self.workers[host] = self.stack.enter_context(Workers(path, 2, 0.6, (programs.__file__, "play")))

    def promise(self, description: str, games: set[str]) -> None:
        assert games
        self.promised[f"{len(self.promised)}: {description}"] = games

    def played(self, host: str, age_seconds: float = 0.0) -> set[str]:
        games = self.workers[host].games()
        limit = time.monotonic() - age_seconds
        return {game.hex() for game, committed_at in games.items() if committed_at <= limit}

    def await_games(self, host: str, count: int) -> None:
        total = len(self.played(host)) + count
        self.fleet.until(lambda: len(self.played(host)) >= total, f"{host} plays", GENEROUS_SECONDS)

    def end_with_notice(self, host: str) -> set[str]:
        """The workers play on during the first part of the notice."""
        agent = self.fleet.nodes[host].process
        assert agent is not None
        agent.terminate()
        deadline = time.monotonic() + NOTICE_SECONDS
        self.await_games(host, 3)
        self.workers[host].stop()
        with suppress(subprocess.TimeoutExpired):
            agent.wait(deadline - time.monotonic())
        return self.played(host)

    def end_with_flush(self, host: str) -> set[str]:
        """Give the agent as long as its final flush takes."""
        self.workers[host].stop()
        announce_no_more_writes(self.fleet.nodes[host].folder)
        assert self.fleet.terminate(host) == 0
        return self.played(host)

    def end_without_notice(self, host: str) -> set[str]:
        if self.is_timed:
            return self.played(host, LOSS_SECONDS_MAX)
        games = self.played(host)
        wait_for_copies(self.fleet, host, GAMES, 2)
        self.await_games(host, 2)
        return games

    def replace(self, host: str, successor: str, has_notice: bool) -> None:
        self.await_games(host, 30 if self.is_timed else 2)
        with_notice = self.end_with_notice if self.is_timed else self.end_with_flush
        games = with_notice(host) if has_notice else self.end_without_notice(host)
        self.promise(f"{host}, replaced by {successor}, notice: {has_notice}", games)
        self.fleet.kill(host)
        workers = self.workers.pop(host)
        workers.stop()
        assert not workers.errors
        replace_player(self.fleet, host, successor)

    # --- trainers ---

    def missing_games(self, trainer: str, found: list[str]) -> list[str]:
        missing = {machine: games.difference(found) for machine, games in self.promised.items()}
        return [f"{trainer} lacks {len(games)} of ({machine})" for machine, games in missing.items() if games]

    def read_all_games(self) -> None:
        """Wait until both trainers read the games of all past machines, and a new game of each present one."""
        for host in self.workers:
            self.await_games(host, 1)
            self.promise(f"the running {host}", self.played(host))

        def missing() -> list[str]:
            return [line for host in TRAINERS for line in self.missing_games(host, programs.games(self.root(host)))]

        eventually_none(missing, "the trainers cannot read all games", TRAINING_SECONDS)

    def export(self, trainer: str) -> None:
        games = programs.export(self.root(trainer), trainer, EXPORT_CHECK_SECONDS)
        assert not self.missing_games(trainer, games)
        self.exports[f"{trainer}.npz"] = games

    def wrong_training_sets(self) -> dict[str, list[str]]:
        found = {trainer: programs.training_sets(self.root(trainer)) for trainer in TRAINERS}
        return {trainer: sorted(sets) for trainer, sets in found.items() if sets != self.exports}

    # --- models ---

    def model_users(self) -> list[str]:
        players = {name for name, host in self.fleet.hosts.items() if host["role"] == "selfplay"}
        return [*TRAINERS, *players.difference(SPOT_HOSTS), *self.workers]

    def wrong_models(self, *excused: str) -> dict[str, str | None]:
        hosts = [host for host in self.model_users() if host not in excused]
        loaded = {f"{host}:{name}": programs.load(self.root(host), name) for host in hosts for name in (MODEL, BEST)}
        return {place: label for place, label in loaded.items() if label != f"model {self.promotions}"}

    def promote(self) -> None:
        """Let the next trainer promote a model, and wait until every node loads it."""
        self.promotions += 1
        programs.promote(self.root(TRAINERS[self.promotions % 2]), f"model {self.promotions}")
        for host in self.model_users():
            programs.link_best(self.root(host))
        eventually_none(self.wrong_models, f"not all nodes load model {self.promotions}")

    def make_mistakes(self) -> None:
        root = self.root(PLAYER_WITH_OLD_LINK)
        self.fleet.until(lambda: programs.load(root, OLD_MODEL), "the old model arrives", GENEROUS_SECONDS)
        programs.link_best(root, OLD_MODEL)
        programs.copy_cut_off(self.root(PLAYER_WITH_CUT_OFF_COPY))

    def check_mistakes_stayed_local(self) -> None:
        excused = (PLAYER_WITH_OLD_LINK, PLAYER_WITH_CUT_OFF_COPY)
        assert not self.wrong_models(*excused, *self.workers)
        eventually_none(lambda: self.wrong_models(*excused), "a new player does not load the model")
        assert programs.load(self.root(PLAYER_WITH_OLD_LINK)) == "baseline"


def run_loop(folder: Path, rounds: int, is_timed: bool) -> None:
    with example_cluster(folder) as fleet, ExitStack() as stack:
        loop = Loop(fleet, stack, is_timed)
        reused, renamed = SPOT_HOSTS
        loop.play(reused, is_large=False, schema=NEW_SCHEMA)
        loop.play(renamed, is_large=True, schema=OLD_SCHEMA)
        programs.promote(loop.root(TRAINERS[0]), "baseline", name=OLD_MODEL)
        loop.promote()
        loop.read_all_games()
        for number in range(rounds):
            loop.make_mistakes()
            assert programs.merge_and_clean_up(loop.root(TRAINERS[0]))
            successor = f"runpod-spot-{number + 2}"
            loop.replace(renamed, successor, has_notice=number % 2 == 1)
            renamed = successor
            loop.play(renamed, is_large=number % 3 == 0, schema=NEW_SCHEMA)
            loop.replace(reused, reused, has_notice=number % 2 == 0)
            loop.play(reused, is_large=number in (2, 3, 4), schema=NEW_SCHEMA if number % 3 else OLD_SCHEMA)
            loop.read_all_games()
            loop.export(TRAINERS[number % 2])
            loop.check_mistakes_stayed_local()
            loop.promote()
            eventually_none(loop.wrong_training_sets, "the trainers find other training sets than were exported")
            loop.read_all_games()


def test_trainers_read_the_games_of_replaced_hosts_and_all_players_load_the_promoted_model(tmp_path: Path) -> None:
    run_loop(tmp_path, rounds=1, is_timed=False)


@pytest.mark.deadline
@pytest.mark.soak
@pytest.mark.timeout(900)
def test_a_notice_of_five_seconds_saves_every_game_and_no_notice_loses_at_most_five_seconds(tmp_path: Path) -> None:
    run_loop(tmp_path, rounds=6, is_timed=True)


def test_a_replacement_keeps_the_games_that_only_its_predecessors_stream_has() -> None:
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

        create(node.root / DEFAULT_GAMES, 0)
        with Workers(node.root / DEFAULT_GAMES, 1, 0.2) as workers:
            fleet.until(lambda: can_read(set(), 1), "the first copy arrives", GENEROUS_SECONDS)
            total = len(workers.games()) + 10
            fleet.until(lambda: len(workers.games()) >= total, "c plays on", GENEROUS_SECONDS)
        games = set(workers.games())
        fleet.until(lambda: can_read(games, 1), "the games arrive", GENEROUS_SECONDS)
        fleet.kill("c")
        shutil.rmtree(node.folder)
        (fleet.folder / "image").rename(node.folder)
        fleet.start("c")
        create(node.root / DEFAULT_GAMES, 0)
        with Workers(node.root / DEFAULT_GAMES, 1, 0.2) as workers:
            games |= set(fleet.until(workers.games, "the replacement plays", GENEROUS_SECONDS))
            fleet.until(lambda: can_read(games, 2), "the games of both machines can be read", GENEROUS_SECONDS)
