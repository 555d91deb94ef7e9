"""The control records that keep a snapshot, whatever a retirement says.

    spore/held/STREAM/EPOCH/NUMBER-user   a hold: a user keeps the snapshot, under a label, until they release it
    spore/held/STREAM/EPOCH/NUMBER-rule   a protection: the snapshot preceded a regression, and stays until a time

A run's input has a hold with the label `INPUT_LABEL`. If it is stored in one piece, EPOCH is the start of its digest.

A protection that has ended keeps its record for months, so that no node makes the same decision again.
"""

import re
from dataclasses import dataclass
from enum import StrEnum

from protocol.composites import NEEDS, Meta, Numbers, Position, parse_numbers
from protocol.names import RESERVED_KIND, called
from protocol.values import NodeId, Record, State, number_in, sorted_meta, text_in

HELD = f"{RESERVED_KIND}/held"
HOLDS_MAX = 10_000  # per lookup; a run has at most a few protections a day
LABEL = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.=+-]{0,63}")
INPUT_LABEL = "run-input"
_NAME = re.compile(rf"{HELD}/(.+)/([0-9a-f]{{16}})/([0-9a-f]{{8}})-(user|rule)")


class Cause(StrEnum):
    """The regressions after which the previous snapshot is protected."""

    STEP_FELL = "step_fell"
    NOT_RESUMED = "not_resumed"
    NEWEST_DELETED = "newest_deleted"
    DOUBTED = "doubted"
    SHRANK = "shrank"
    MOUNT_CHANGED = "mount_changed"
    STARTED_AGAIN = "started_again"
    ABANDONED = "abandoned"
    ROLLED_BACK = "rolled_back"
    HANDED_OVER = "handed_over"  # no sign of a mistake, so it is not announced and does not count against the bound
    DELETED = "deleted"


# Correct runs cause these too, so the snapshot is protected without a warning. Only 0.4.0 wrote the last two.
PRECAUTIONS = (Cause.NEWEST_DELETED, Cause.DOUBTED, "unobserved", "name_taken")

_EXPLANATIONS: dict[str, str] = {
    Cause.STEP_FELL: "the step fell",
    Cause.NOT_RESUMED: "the command saved without reading the restored checkpoint",
    "unobserved": "the agent could not see whether the command read the restored checkpoint",
    Cause.NEWEST_DELETED: "the command deleted its newest checkpoint",
    Cause.DOUBTED: "the command skips finished work, or has started over",
    Cause.SHRANK: "half of the data or all checkpoints disappeared",
    Cause.MOUNT_CHANGED: "the directory or a mount in it was replaced",
    Cause.STARTED_AGAIN: "the finished run started again",
    "name_taken": "the run continued with another directory or command line",
    Cause.ABANDONED: "the run continued from an earlier snapshot",
    Cause.ROLLED_BACK: "a user went back to it",
    Cause.HANDED_OVER: "a guest continued the run",
    Cause.DELETED: "a guest deleted the run",
}


def explanation(cause: str) -> str:
    """Describe a cause, which may be one of a later release."""
    return _EXPLANATIONS.get(cause, "a regression followed it")


@dataclass(frozen=True, slots=True)
class Hold:
    """A user's hold if `label` is set, and otherwise a protection."""

    stream: str
    position: Position  # of the snapshot's index
    needs: Numbers | None  # the snapshot's parts; None for a save of several hosts, which is its whole epoch
    label: str = ""
    cause: str = ""
    until_ms: int = 0  # when a protection ends
    released: bool = False
    author: NodeId = ""

    @property
    def name(self) -> str:
        return f"{HELD}/{self.stream}/{self.position}-{'user' if self.label else 'rule'}"

    def is_active(self, now_ms: int) -> bool:
        return not self.released and (bool(self.label) or now_ms < self.until_ms)

    def keeps(self, number: int) -> bool:
        """Whether the snapshot needs a number of its epoch."""
        return self.needs is None or number == self.position.number or number in self.needs

    def meta(self) -> Meta:
        fields: dict[str, str | int] = {}
        if self.label:
            fields["label"] = self.label
        else:
            fields["cause"] = str(self.cause)
            fields["until"] = self.until_ms
        if self.needs is None:
            fields["epoch"] = 1
        else:
            fields[NEEDS] = str(self.needs)
        if self.released:
            fields["released"] = 1
        return sorted_meta(fields)


def version_hold(version: Record) -> Hold:
    """Return the hold that keeps a version in one piece while a run has it as an input."""
    return Hold(called(version.name), Position(version.digest.hex()[:16], 0), None, INPUT_LABEL)


def held_snapshot(name: str) -> tuple[str, Position] | None:
    """Return the stream and the position in the name of a hold, or None for any other name."""
    found = _NAME.fullmatch(name) if name.startswith(HELD) else None
    return (found[1], Position(found[2], int(found[3], 16))) if found else None


def hold_of(record: Record | None) -> Hold | None:
    """Parse a hold. If its parts are not stated properly, it keeps the whole epoch."""
    if record is None or record.state is not State.LIVE:
        return None
    snapshot = held_snapshot(record.name)
    if snapshot is None:
        return None
    stream, position = snapshot
    needs = None if number_in(record.meta, "epoch") else parse_numbers(text_in(record.meta, NEEDS))
    released = number_in(record.meta, "released") == 1
    if record.name.endswith("-user"):
        label = text_in(record.meta, "label")
        label = label if LABEL.fullmatch(label) else "unnamed"
        return Hold(stream, position, needs, label, released=released, author=record.origin)
    until_ms = number_in(record.meta, "until", 0)
    return Hold(stream, position, needs, "", text_in(record.meta, "cause"), until_ms, released, record.origin)
