"""The terms that `spore run` states before an attempt watches the run's directory."""

from __future__ import annotations

from dataclasses import dataclass

from protocol.values import Hlc


@dataclass(frozen=True, slots=True)
class AttemptTerms:
    name: str  # of the watch
    command: str  # see `protocol.streams.summary.command_of`
    term: Hlc  # of its lease, or 0 if the node had not caught up with the cluster
    checkpoint_globs: tuple[str, ...] = ()  # of `spore run --checkpoints`; see `checkpoint_globs.matches`
