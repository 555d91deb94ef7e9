"""The terms that `spore run` states before an attempt watches the run's directory, and starts its command."""

from collections.abc import Sequence
from dataclasses import dataclass

from protocol.values import Hlc


@dataclass(frozen=True, slots=True)
class AttemptTerms:
    name: str  # of the watch
    command: str  # see `protocol.streams.summary.command_of`
    term: Hlc  # of its lease, or 0 if the node had not caught up with the cluster
    checkpoint_globs: tuple[str, ...] = ()  # of `spore run --checkpoints`; see `checkpoint_globs.matches`


@dataclass(frozen=True, slots=True)
class Choice:
    """The checkpoint that `spore run` has chosen for its command."""

    files: Sequence[str] = ()  # its state files, unless it may be a setting or a cache
    checkpoint: str | None = None  # its path; None if there is no choice
    uses_depths: bool = False  # the hosts of a job agree by steps instead
    is_required: bool = False  # a command that starts over must not undo the run's progress
