"""Defines the report of a player, and decides when its games are overdue.

A *player* writes a per-node kind that its role does not receive. Members see its games, so a healthy player
reports only a change of its models. Holdings do not show which version is at a model's path.
"""

from collections import deque
from dataclasses import dataclass, field
from hashlib import blake2b

from protocol.alerts.records import RENEWED
from protocol.clock import stamp_ms
from protocol.context import Context
from protocol.values import NodeId, Record, number_in, text_in

DAY_MS = 86_400_000
QUIET_MS_MIN = 90_000  # longer than a restart of the workers
QUIET_FACTOR = 4  # of the longest gap; random gaps exceed that once in thousands of games
FORGETTING = 60  # the longest gap shrinks by this part of the time that passes, so an outage stops counting
FIRST_WAIT_MS_MAX = 3_600_000  # an agent may have been idle for days before its first game
STEP_MS = 5_000  # the games within this time are one step, so that a burst is no habit
STEPS_MIN = 8  # before a player counts as steady
STEPS_MAX = 60  # the rate is that of these steps: five minutes, or 60 games of a slow player
STRAYS_MIN = 10  # more than the logs of a start
FIRST_REPORT_MS = 15_000  # a guest that has not reported by then is no player
VERSION_DIGITS = 12
VERSIONS_MAX, KINDS_MAX = 12, 3  # share a record's 2,048 bytes of metadata with the problems
_NUMBERS = ("plays", "unsent_files", "unsent_bytes", "unsent_since")


def version_of(record: Record) -> str:
    return record.digest.hex()[:VERSION_DIGITS]


def model_id(name: str, version: str) -> str:
    """Identify a model in a report. A promotion often gives a second name to content that the player has already."""
    return blake2b(f"{name}@{version}".encode(), digest_size=VERSION_DIGITS // 2).hexdigest()


@dataclass(slots=True)
class Step:
    began_ms: int
    newest: Record
    games: int = 1


@dataclass(slots=True)
class Pace:
    """The recent games of one player. A game is a new file or snapshot."""

    steps: deque[Step] = field(default_factory=lambda: deque(maxlen=STEPS_MAX))
    last_ms: int = 0
    longest_gap_ms: int = 0
    is_steady: bool = False
    started_ms: int = 0  # the start of the player's agent; only that agent asks `is_quiet`
    first_batch_until_ms: int = 0  # until it has played for as long as it waited, its games may be a first batch

    def note(self, game: Record, written_ms: int) -> None:
        """Count a game. One from before the last step has arrived late, and is left out."""
        if not self.steps or written_ms >= self.steps[-1].began_ms + STEP_MS:
            self._begin_step(game, written_ms)
        elif written_ms >= self.steps[-1].began_ms:
            self.steps[-1].newest = game
            self.steps[-1].games += 1
        self.last_ms = max(self.last_ms, written_ms)

    def _begin_step(self, game: Record, written_ms: int) -> None:
        if self.steps:
            gap_ms = written_ms - self.last_ms
            self.longest_gap_ms = max(gap_ms, self.longest_gap_ms - gap_ms // FORGETTING)
        else:
            self.first_batch_until_ms = written_ms + min(written_ms - self.started_ms, FIRST_WAIT_MS_MAX)
        self.steps.append(Step(written_ms, game))
        self.is_steady |= len(self.steps) > STEPS_MIN

    def games_per_minute(self, now_ms: int) -> float:
        """Return the rate since the first step, whose own games are left out because they took an unknown time."""
        if not self.steps:
            return 0.0
        games = sum([step.games for step in self.steps]) - self.steps[0].games
        return 60_000 * games / max(STEP_MS, now_ms - self.steps[0].began_ms)

    @property
    def patience_ms(self) -> int:
        """How long this player may go without a game."""
        return max(QUIET_MS_MIN, QUIET_FACTOR * self.longest_gap_ms)

    def is_quiet(self, now_ms: int) -> bool:
        """Whether a steady player's next game is overdue. After a day, it counts as stopped on purpose."""
        second_batch_ms = 2 * (self.first_batch_until_ms - self.last_ms)  # it may take as long as the first one did
        has_waited = now_ms - self.started_ms > self.patience_ms  # no game could end while the machine was off
        overdue_ms = now_ms - self.last_ms - max(self.patience_ms, second_batch_ms)
        return self.is_steady and has_waited and 0 < overdue_ms < DAY_MS


@dataclass(slots=True)
class Strays:
    """The growth of a player's files of no kind since its last game. The first increase may only be a late scan."""

    last_game_ms: int = 0
    files: int = 0
    since_ms: int = 0  # the first increase
    until_ms: int = 0  # the last one
    added: int = 0  # after the first

    def note(self, files: int, pace: Pace, now_ms: int) -> None:
        if self.last_game_ms != pace.last_ms or not files:
            self.since_ms = self.until_ms = self.added = 0
        if files > self.files:
            self.added += files - self.files if self.since_ms else 0
            self.since_ms = self.since_ms or now_ms
            self.until_ms = now_ms
        self.last_game_ms = pace.last_ms
        self.files = files

    def replace_games(self, pace: Pace) -> bool:
        """Whether such files have kept appearing for longer than a game may take."""
        return self.added >= STRAYS_MIN and self.until_ms - self.since_ms > pace.patience_ms


@dataclass(frozen=True, slots=True)
class PlayerReport:
    """Fields of `spore/renewed/NODE`. A guest can write anything there, so no text of it is ever shown."""

    plays: bool = False  # it states the next two fields
    model_kinds: tuple[str, ...] = ()  # the broadcast kinds that it receives
    versions: tuple[str, ...] = ()  # the `model_id` of each model that it holds
    unsent_files: int = 0  # overdue data
    unsent_bytes: int = 0
    unsent_since_ms: int = 0

    def fields(self) -> dict[str, str | int]:
        fields: dict[str, str | int] = {
            "plays": int(self.plays),
            "kinds": " ".join(self.model_kinds[:KINDS_MAX]),
            "holds": " ".join(self.versions[:VERSIONS_MAX]),
            "unsent_files": self.unsent_files,
            "unsent_bytes": self.unsent_bytes,
            "unsent_since": self.unsent_since_ms,
        }
        return {key: value for key, value in fields.items() if value}


def awaits_report(ctx: Context, guest: NodeId, since_ms: int) -> bool:
    """Whether a guest that has just appeared may be a player without a report. An old one may be another machine's."""
    record = ctx.current(f"{RENEWED}/{guest}")
    is_fresh = record is not None and stamp_ms(record.hlc) > since_ms - FIRST_REPORT_MS
    return ctx.now_ms < since_ms + FIRST_REPORT_MS and not (is_fresh and report_of(ctx, guest).plays)


def report_of(ctx: Context, node: NodeId) -> PlayerReport:
    record = ctx.current(f"{RENEWED}/{node}")
    meta = record.meta if record else ()
    plays, *unsent = [max(0, number_in(meta, key, 0)) for key in _NUMBERS]
    return PlayerReport(
        plays > 0, tuple(text_in(meta, "kinds").split()), tuple(text_in(meta, "holds").split()), *unsent
    )
