"""The self-play loop on installed hosts. The login user runs each program over SSH.

The loop is judged only by the files that its programs find and open. The players' logs say which games exist.
"""

import json
import shlex
import shutil
import subprocess
import time
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

from protocol.gossip.members import AUDITED_MS
from tests.stress.fleet.hosts import LOGIN
from tests.support.programs import self_play_programs as programs
from tests.support.programs.self_play_programs import BEST, GAMES, MODEL, NEW_SCHEMA

if TYPE_CHECKING:
    from tests.stress.fleet.fleet import Fleet

# Only the first trainer merges and cleans up. The second depends on its replicas for all games ever played.
TRAINERS = ("alpha", "epsilon")
PROGRAMS = "python3 -S /srv/self_play_programs.py"
WORKERS = 2
GAME_SECONDS = 2.0
LARGE_GAMES = 480  # over 9 MiB: such a database has only a stream, and no whole versions
EXPORT_CHECK_SECONDS = 3.0  # long enough for the agent to accept the temporary file
DELIVERY_SECONDS = 300.0  # an agent may be restarting
TRAINING_SECONDS = 8.0  # an agent rebuilds a migrated replica once it has been unread for 5 s


class Loop:
    def __init__(self, fleet: Fleet) -> None:
        self.fleet = fleet
        self.workers: dict[str, list[subprocess.Popen[bytes]]] = {}  # by playing host
        self.promised: dict[str, set[str]] = {}  # the games that must arrive, by host
        self.exports: dict[str, list[str]] = {}  # the games in each training set
        self.promotions = 0
        self._drained_until = 0.0  # monotonic; no deletion relies on the copies of a drained host before then

    def set_up(self, host: str, root: str = "/var/lib/spore/files") -> None:
        """Install the programs, and link `~/project` to the node's root."""
        shutil.copy(programs.__file__, self.fleet.host(host).root / "srv")
        self.fleet.as_user(host, f"ln -s {root} project")

    def call(self, host: str, program: str, *arguments: object, path: str = "") -> Any:
        words = shlex.join([program, f"project/{path}", *map(str, arguments)])
        return json.loads(self.fleet.as_user(host, f"{PROGRAMS} {words}") or "null")

    def note_drain(self) -> None:
        self._drained_until = time.monotonic() + AUDITED_MS / 1000

    # --- players ---

    def play(self, host: str, first_games: int = 1, schema: int = NEW_SCHEMA) -> None:
        self.promised[host] = set(self.call(host, "store", first_games, schema, path=GAMES))
        self.fleet.as_user(host, "touch games.log")
        command = f"{PROGRAMS} play project/{GAMES} {GAME_SECONDS} >>games.log"
        machine = self.fleet.host(host)
        self.workers[host] = [machine.spawn(self.fleet.control.key, command, LOGIN) for _ in range(WORKERS)]

    def players(self) -> list[str]:
        """Return the playing hosts that can be reached."""
        return [host for host in self.workers if self.fleet.host(host).is_connected]

    def played(self, host: str) -> set[str]:
        log = self.fleet.host(host).home / "games.log"
        return {line.split()[0] for line in log.read_text().split("\n")[:-1]}

    def promise_new_games(self, host: str) -> None:
        assert all(worker.poll() is None for worker in self.workers[host]), f"a worker on {host} has failed"
        self.fleet.until(f"{host} plays", lambda: self.played(host) - self.promised[host])
        self.promised[host] |= self.played(host)

    def stop(self, host: str) -> None:
        """Let the workers finish. All of their games must arrive."""
        for worker in self.workers.pop(host):
            worker.communicate(timeout=120)
            assert worker.returncode == 0, f"a worker on {host} has failed"
        self.promised[host] |= self.played(host)

    def lose(self, host: str) -> None:
        """Cut off a playing host. The games that its agent has reported as durable must arrive."""
        self.promise_new_games(host)
        node = self.fleet.status(host)["node"]
        self.fleet.as_user(host, f"spore wait game/{node}/{GAMES} --copies 2 --timeout 100")
        self.fleet.host(host).cut_off()
        for worker in self.workers.pop(host):
            worker.kill()
            worker.communicate()

    # --- trainers ---

    def missing_games(self, found: list[str]) -> dict[str, int]:
        missing = {host: games.difference(found) for host, games in self.promised.items()}
        return {host: len(games) for host, games in missing.items() if games}

    def read_all_games(self, trainers: Iterable[str] = TRAINERS) -> None:
        """Wait until the trainers read the games of all past players, and a new game of each present one."""
        for host in self.players():
            self.promise_new_games(host)

        def faults() -> list[str]:
            found = {trainer: self.call(trainer, "games") for trainer in trainers}
            missing = {trainer: self.missing_games(games) for trainer, games in found.items()}
            return [f"{trainer} lacks the games {counts}" for trainer, counts in missing.items() if counts]

        self.fleet.until_none(faults, DELIVERY_SECONDS, TRAINING_SECONDS)

    def export(self, trainer: str) -> None:
        """Export a training set, which has mode 600, and wait until the trainers find exactly the exported sets."""
        games = self.call(trainer, "export", trainer, EXPORT_CHECK_SECONDS)
        assert not self.missing_games(games)
        self.exports[f"{trainer}.npz"] = games

        def hosts_with_missing_sets() -> list[str]:
            found = {host: self.call(host, "training_sets") for host in TRAINERS}
            incomplete = [host for host, sets in found.items() if not self.exports.items() <= sets.items()]
            return [f"{host} finds only the sets {sorted(found[host])}" for host in incomplete]

        def hosts_with_other_sets() -> list[str]:
            found = {host: self.call(host, "training_sets") for host in TRAINERS}
            return [f"{host} finds the sets {sorted(sets)}" for host, sets in found.items() if sets != self.exports]

        deadline = max(time.monotonic(), self._drained_until) + DELIVERY_SECONDS  # for the temporary name's deletion
        self.fleet.until_none(hosts_with_missing_sets, DELIVERY_SECONDS)
        self.fleet.until_none(hosts_with_other_sets, deadline - time.monotonic())

    def promote(self, trainer: str, loaded_as: str = BEST) -> None:
        """Promote a model, and wait until every host loads it, by default through its own link."""
        self.promotions += 1
        label = f"model {self.promotions}"
        self.call(trainer, "promote", label)
        hosts = [*TRAINERS, *self.players()]
        if loaded_as != MODEL:
            for host in hosts:
                self.call(host, "link_best")

        def faults() -> list[str]:
            loaded = {host: self.call(host, "load", loaded_as) for host in hosts}
            return [f"{host} loads {found} instead of {label}" for host, found in loaded.items() if found != label]

        self.fleet.until_none(faults, DELIVERY_SECONDS)
