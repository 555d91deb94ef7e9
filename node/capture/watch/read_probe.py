"""Connects one watch with the observation of its attempt's command, which can withhold its snapshots."""

import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from node.capture.watch.evidence import Evidence
from node.capture.watch.observation import Expectation, Observation, tails_of
from node.capture.watch.terms import Choice
from node.capture.watch.trail import Trail
from protocol.errors import NO_REASON, Code, Reason
from protocol.runs.depths import Descent, Saved, descent_from
from protocol.runs.resuming import Role, in_first_order
from storage.mounts import may_be_remote

STARTED_OVER = Reason(Code.CONFLICT, "is no longer stored, because the command has started over")
SUSPECTED = Reason(Code.IN_PROGRESS, "is stored again once the command shows that it has not started over")


@dataclass(slots=True)
class ReadProbe:
    """Belongs to the watch of one directory."""

    trail: Trail
    observation: Observation | None = None
    at_start: Mapping[str, Saved] = field(default_factory=dict)  # empty if the command's saves get no greater depth
    stored_descent: Descent = field(default_factory=Descent)  # from before a restart of the agent

    @property
    def descent(self) -> Descent:
        if self.observation is None or not self.at_start:
            return self.stored_descent
        return descent_from(self.at_start, self.observation.continued_series)

    def objection(self) -> Reason:
        """Return why the command's files must get no snapshot now, or NO_REASON. This blocks."""
        observation = self.observation
        if observation is None:
            return NO_REASON
        observation.poll()
        if observation.must_stop:
            return STARTED_OVER
        return SUSPECTED if observation.must_wait else NO_REASON

    def close(self) -> None:
        self.trail.close()
        if self.observation is not None:
            self.observation.close()


def observe(checkpoints: Sequence[tuple[ReadProbe, Mapping[str, Saved]]], choice: Choice, is_job: bool = False) -> None:
    """Begin to observe a command in the directories of its run, each with its listed checkpoints. This blocks.

    The first directory has the chosen checkpoint. Nothing is observed if the run has no save, or if that checkpoint is
    behind a symlink, which may lead anywhere. `is_job` says that the run has several hosts with their own disks.
    """
    first, known = checkpoints[0]
    globs = first.trail.globs
    evidence = Evidence()
    for probe, listed in checkpoints:
        if probe.observation is not None:
            probe.observation.close()
            probe.observation = None
        chosen = choice.files if probe is first else ()
        evidence.add(probe.trail.root, globs, {*listed, *chosen}, probe.trail.paths)
    files = in_first_order(evidence.files)
    for probe, _ in checkpoints:
        probe.trail.begin(files)
    chosen_folders = {os.path.dirname(f"{first.trail.root}/{path}") for path in choice.files}
    has_save = any(file.role is Role.SAVE and file.last_ns is not None for file in files)
    if not has_save or any(os.path.realpath(folder) != folder for folder in chosen_folders):
        return
    expected = Expectation(
        roots=[probe.trail.root for probe, _ in checkpoints],
        folders=evidence.folders,
        files=files,
        tails=tails_of(files),
        globs=globs,
        chosen=choice.checkpoint,
        known=known if choice.uses_depths else None,
        is_required=choice.is_required,
        has_checkpoint=bool(choice.files),
        has_other_writers=is_job or may_be_remote(Path(first.trail.root)),
    )
    observation = Observation(expected)
    observation.begin()
    for probe, listed in checkpoints:
        probe.at_start = listed if choice.uses_depths else {}
        probe.observation = observation
