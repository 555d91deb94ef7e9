"""A self-play fleet with a window, which replaces its rentals for nearly two years.

In each round, an ephemeral member and a guest with new names join from behind NAT, play, and vanish. Then all clocks
jump by weeks, so the retention periods are the shipped ones. The permanent hosts and one guest never restart.
"""

from collections.abc import Callable, Iterator
from random import Random
from string import ascii_lowercase

from protocol.events import Remove
from protocol.names import called, is_composite
from protocol.placement.roles import role_patterns
from protocol.retention import live_expiry, predecessors
from protocol.scope import GuestScope
from protocol.streams import pruning
from protocol.values import NodeId
from simulations.checks.delivery import WrittenFile
from simulations.checks.failures import Failure
from simulations.checks.oracle import Request
from simulations.fakes.environment import Environment
from simulations.fakes.node import SimNode
from simulations.workloads.fleets import WINDOW_DAYS, WINDOW_KINDS
from simulations.workloads.live_file import LiveFile
from simulations.workloads.programs import declare, run_program

ROUND_DAYS = 45
WINDOW_ROUNDS = WINDOW_DAYS // ROUND_DAYS + 1
# A database expires with the window, and its retirement stays for 120 days. A host is forgotten after its last record.
KEPT_ROUNDS = WINDOW_ROUNDS + 7
ROUNDS = KEPT_ROUNDS + 5
STEP_MS = 4_000
STEPS_MAX = 30  # until a round's games must have arrived
SIZES = (2_000, 200_000)  # in the write-ahead log, and as a private copy
DATABASE, GAME_FILE, _ = WINDOW_KINDS


class OldFleet:
    def __init__(
        self, env: Environment, hosts: dict[NodeId, SimNode], rent: Callable[[NodeId], SimNode], seed: int
    ) -> None:
        self.env = env
        self.hosts = list(hosts.values())
        self.trainers = [node for node in self.hosts if env.fleet.host(node.name).role == "training"]
        self.rent = rent
        self.random = Random(f"{seed}/old fleet")
        self._games: list[list[tuple[SimNode, str]]] = []  # by round: the writers and paths that nobody has deleted

    def rounds(self) -> Iterator[list[SimNode]]:
        """Play all rounds, and yield the nodes that stay after each."""
        resident = self._join("resident", is_guest=True)
        staying = [*self.hosts, resident]
        for number in range(ROUNDS):
            rentals = [self._join(f"spot-{number}", is_guest=False), self._join(f"guest-{number}", is_guest=True)]
            self._step()
            self._play([self.hosts[-1], resident, *rentals])
            self._delete()
            for rental in rentals:
                rental.vanish()
            for _ in range(self.random.randint(3, 4)):
                self._step()
            yield staying
            self._skip(staying)
        resident.vanish()

    def _join(self, name: NodeId, is_guest: bool) -> SimNode:
        node = self.rent(name)
        if is_guest:
            reads, writes = role_patterns(self.env.fleet, "selfplay")
            node.scope = GuestScope(tuple(reads), tuple(writes), token_id=name)
        node.skip_time(self.env.oracle.skipped_ms)
        node.start()
        return node

    def _skip(self, nodes: list[SimNode]) -> None:
        duration_ms = ROUND_DAYS * 24 * 3600 * 1000
        self.env.oracle.skipped_ms += duration_ms
        for node in nodes:
            node.skip_time(duration_ms)
        self._step()

    def _step(self) -> None:
        """Let some seconds pass, and then expire and thin databases as the agent's periodic tasks do."""
        self.env.schedule.run_until(self.env.schedule.now_ms + STEP_MS)
        for node in self.hosts:
            view = node.core.streams
            for stream in sorted({called(name) for name in node.disk.catalog.tables.names if is_composite(name)}):
                for newest in view.snapshots(stream)[:1]:
                    run_program(node, declare(live_expiry.state_time(view, newest)))
                    if live_expiry.has_expired(view, newest):
                        node.count_hit("stream_expired")
                        run_program(node, declare(pruning.delete_stream(view, stream)))
                    else:
                        run_program(node, declare(predecessors.thin_departed(view, stream)))

    def _draw_name(self) -> str:
        return "".join(self.random.choices(ascii_lowercase, k=10))

    def _play(self, players: list[SimNode]) -> None:
        """Promote a model, let each player write two files and a new database, and wait for their delivery."""
        random = self.random
        self.trainers[0].watcher.user_writes("models/best.pth", random.randbytes(32), SIZES[-1])
        games = [(player, f"games/{self._draw_name()}.jsonl") for player in players * 2]
        self._games.append(games)
        for player, path in games:
            player.watcher.user_writes(path, random.randbytes(32), random.choice(SIZES))
        for player in players:
            name = f"{DATABASE.name}/{player.name}/games/{self._draw_name()}.db"
            database = LiveFile(player, name, WrittenFile(player.name, DATABASE), False, random)
            run_program(player, database.fill([random.choice(SIZES) for _ in range(2)]))
        for _ in range(STEPS_MAX):
            self._step()
            if not (self._differences() or any(player.core.backlog.own_open() for player in players)):
                return
        self.env.oracle.violation(next(iter(self._differences()), "a player's games stay at risk"), Failure.NO_COPIES)

    def _differences(self) -> list[str]:
        """Check that each trainer has exactly the game files of the window."""
        problems = []
        for age, games in enumerate(reversed(self._games)):
            for trainer in self.trainers:
                for player, path in games:
                    replica = _replica_path(player, path)
                    if (replica in trainer.store.files) != (age < WINDOW_ROUNDS):
                        state = "missing" if age < WINDOW_ROUNDS else "still"
                        problems.append(f"after {age * ROUND_DAYS} days, {replica} is {state} on {trainer.name}")
        return problems

    def _delete(self) -> None:
        """Delete one name and one replica. Players delete their originals, some only after those have expired."""
        games = self._games[-1]
        self.random.shuffle(games)
        trainer = self.random.choice(self.trainers)
        player, path = games.pop()
        name = f"{GAME_FILE.name}/{player.name}/{path}"
        trainer.handle(Remove(self.env.oracle.ask(Request(trainer.name, "remove", name, None)), name))
        player, path = games.pop()
        player.watcher.user_removes(path)
        trainer.watcher.user_vacates(_replica_path(player, path))
        for expired in self._games[-WINDOW_ROUNDS - 2 : -WINDOW_ROUNDS - 1]:
            for player, path in expired:
                player.watcher.user_removes(path)


def _replica_path(player: SimNode, path: str) -> str:
    return f"{GAME_FILE.replicas}/{player.name}/{path}"
