"""The record of the versions that a run uses as its inputs.

    spore/runs/watch/NAME/inputs   for each input `inputN`, its version and its name; on several hosts also `job`

The record is below the run's name, so a guest needs only a read scope for the inputs. `input_holds` keeps the versions.
"""

import re
from collections.abc import Sequence
from dataclasses import dataclass

from protocol.composites import Position, is_index, position_of
from protocol.context import Context
from protocol.events import Declare
from protocol.names import called, folder_name, is_composite
from protocol.streams.lease_record import LEASES
from protocol.streams.view import StreamView
from protocol.values import Record, State, sorted_meta, text_in

INPUTS = "/inputs"
INPUTS_MAX = 16
TEXT_BYTES_MAX = 1_700  # for all versions and names together; a record's metadata holds 2,048 bytes
_INPUT = re.compile(r"([0-9a-f]{16}/[0-9a-f]{8}|[0-9a-f]{64}) ([a-z][^/]*/.+)")


@dataclass(frozen=True, slots=True)
class Input:
    """`version` is the id of a snapshot, or the digest of a version that is stored in one piece."""

    name: str
    version: str

    def text(self) -> str:
        return f"{self.version} {self.name}"


def input_for(record: Record) -> Input:
    version = str(position_of(record.name)) if is_index(record.name) else record.digest.hex()
    return Input(called(record.name), version)


def run_of(name: str) -> str:
    """Return the run whose inputs a record states, or "" for any other name."""
    if not (name.startswith(LEASES) and name.endswith(INPUTS)):
        return ""
    run = name[len(LEASES) : -len(INPUTS)]
    return "" if "/" in run else run


def recorded(ctx: Context, run: str) -> Record | None:
    return ctx.current(f"{LEASES}{run}{INPUTS}")


def inputs_of(record: Record | None) -> list[Input]:
    """Parse a run's inputs, without the malformed ones."""
    if record is None or record.state is not State.LIVE:
        return []
    found = []
    for number in range(INPUTS_MAX):
        match = _INPUT.fullmatch(text_in(record.meta, f"input{number}"))
        if match is not None:
            found.append(Input(match[2], match[1]))
    return found


def fit(inputs: Sequence[Input]) -> bool:
    return len(inputs) <= INPUTS_MAX and sum(len(each.text().encode()) for each in inputs) <= TEXT_BYTES_MAX


def declared(run: str, inputs: Sequence[Input], job: str = "") -> Declare:
    """Return the event that records a run's inputs. The other hosts of a `job` wait for it."""
    fields: dict[str, str | int] = {f"input{number}": each.text() for number, each in enumerate(inputs)}
    if job:
        fields["job"] = job
    return Declare(0, f"{LEASES}{run}{INPUTS}", sorted_meta(fields))


def version_of(view: StreamView, used: Input) -> Record | None:
    """Return the record or the index of an input's version, unless it is unknown or gone."""
    position = Position.parse(used.version)
    if position is not None:
        index = view.at(used.name, position)
        return index if index is not None and is_index(index.name) and not view.trash.hides(index) else None
    for name in (used.name, folder_name(used.name)):
        for record in view.ctx.versions(name):
            if record.state is not State.LIVE or is_composite(record.name):
                break  # the earlier versions are deleted
            if record.digest.hex() == used.version:
                return record
    return None
