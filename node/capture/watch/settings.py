"""The settings of one update of a watched directory's listing."""

from collections.abc import Callable, Collection, Container
from dataclasses import dataclass

from node.ingest.files.pacing import INCOMPLETE_SECONDS
from node.saves.checkpoint_globs import matches
from node.saves.save_names import resembles_save


@dataclass(frozen=True, slots=True)
class Settings:
    """They depend on the cluster's configuration, and on the requests that wait for the update."""

    settle_seconds: float  # without a lease or a completion marker, this much quiet counts as finished
    live_seconds: float  # the shortest time between two copies of an open log or a live database
    copy_max_bytes: int  # a larger file may be stored as a hard link
    urgent: bool = False  # somebody waits for the snapshot, so nothing is paced
    stop: Callable[[], bool] = lambda: False  # whether the watch is stopping
    is_run_waiting: Callable[[], bool] = lambda: False  # whether a run waits for an update while no command runs
    incomplete_seconds: float = INCOMPLETE_SECONDS  # then a checkpoint that seems incomplete is stored as it is
    is_supervised: bool = False  # `spore run` is running a command in the directory, and records unclosed files
    checkpoint_globs: tuple[str, ...] = ()  # of `spore run --checkpoints`; see `checkpoint_globs.matches`
    is_attempt: bool = False  # `spore run` began the watch, whether or not its command still runs
    name: str = ""  # of the watch
    has_backlog: bool = False  # the node still keeps large files for their upload
    limited_devices: Container[int] = ()  # those on which a write has exceeded a quota
    crash_noticed_ns: int = 0  # the agent's last start after an unclean stop; see `crash_damage`
    is_final: bool = False  # a scan of the agent's final flush, so `unfinished` does not wait
    has_shares: bool = False  # several hosts write the checkpoints of a job
    unstored: Collection[str] = ()  # a flush has found these paths in no snapshot, so `unfinished` copies the rest

    @property
    def has_succeeded(self) -> bool:
        """Whether the writer has finished by itself, so that no further save will come."""
        return not self.incomplete_seconds

    def names_save(self, path: str) -> bool:
        """Whether a path is named like a save, or `--checkpoints` selects it."""
        return resembles_save(path) or matches(self.checkpoint_globs, path)
