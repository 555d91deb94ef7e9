"""Chooses the current snapshot of a run or a watched directory. Every command and every node uses `snapshots_of`.

A directory that continues a snapshot writes a higher *generation*, so a descendant outranks its ancestors. An attempt
of `spore run` takes the term of its lease as its generation. Times order only the snapshots of one generation.
"""

from collections.abc import Sequence

from protocol.composites import Position, parent_of, position_of
from protocol.names import called
from protocol.shares.records import is_shared
from protocol.streams import pruning
from protocol.streams.lease_record import Result, current_lease
from protocol.streams.summary import Summary, short_name, stream_of
from protocol.streams.view import StreamView
from protocol.values import Hlc, Record


def snapshots_of(view: StreamView, name: str) -> list[Record]:
    """Return a name's snapshots, the current one first. A reader takes the first that can be assembled."""
    ranked = newest_first([index for index in view.snapshots(stream_of(name)) if not is_shared(index)])
    result = result_of(view, name)
    if result is None:
        return ranked
    chosen = next((index for index in ranked if position_of(index.name) == result.position), None)
    if chosen is None:
        return ranked
    parents = _Parents(view, ranked)
    later = [index for index in ranked if _continues(index, result, parents)]
    line = [index for index in ranked if parents.descends(result.position, position_of(index.name))]
    return list(dict.fromkeys([*later, chosen, *line, *ranked]))


def newest_first(snapshots: Sequence[Record]) -> list[Record]:
    """Order snapshots by generation, then time: a machine that returns after its run has moved on writes stale ones."""
    return sorted(snapshots, key=lambda index: (Summary.of(index).generation, index.order), reverse=True)


def complete_among(snapshots: Sequence[Record]) -> list[Record]:
    """Return the snapshots that a run may continue from. A partial one may call an item done, and lack its result."""
    return [index for index in snapshots if not Summary.of(index).partial]


def result_of(view: StreamView, name: str) -> Result | None:
    lease = current_lease(view.ctx, short_name(name))
    return lease.result if lease else None


def highest_generation(view: StreamView, name: str) -> int:
    """Return the generation that a writer must exceed to outrank all that this node knows."""
    generations = [Summary.of(index).generation for index in view.snapshots(stream_of(name))]
    if (result := result_of(view, name)) is not None:
        generations.append(result.generation)
    return max(0, view.trash.generation(stream_of(name)), *generations)


def required_generation(view: StreamView, name: str, index: Record) -> int:
    """Return the generation below which a directory is superseded, by a snapshot's writer or by a rollback."""
    result = result_of(view, name)
    return max(Summary.of(index).generation, result.above if result else 0)


def next_generation(view: StreamView, name: str, term: Hlc = 0) -> int:
    """Return the generation of a new writer. `term` is the timestamp at which a caught-up attempt took its lease."""
    return max(highest_generation(view, name) + 1, term)


def result_for(view: StreamView, name: str, index: Record, term: Hlc = 0) -> Result:
    """Return what a lease must state to make a snapshot the current one."""
    return Result(position_of(index.name), max(highest_generation(view, name), term))


def history_of(view: StreamView, head: Record) -> list[Record]:
    """Return a snapshot and its kept ancestors whose parts all have records, newest first."""
    epochs = view.epochs(called(head.name))
    history: list[Record] = []
    for name, last in pruning.ancestors(epochs, position_of(head.name)).items():
        complete = pruning.complete_indexes(epochs[name]) if name in epochs else {}
        history += [index for number, index in reversed(complete.items()) if number <= last]
    return history


def _continues(index: Record, result: Result, parents: _Parents) -> bool:
    """Whether a snapshot outranks a result. An older release knows no results, and only exceeds the snapshots."""
    summary = Summary.of(index)
    if summary.generation > result.generation:
        return True
    if summary.command or summary.generation <= Summary.of(parents.indexes[result.position]).generation:
        return False
    is_later = summary.generation > result.above or index.hlc > result.above
    return is_later and parents.descends(position_of(index.name), result.position)


class _Parents:
    """Traces ancestry through indexes, and through the retirements of epochs that have none left."""

    def __init__(self, view: StreamView, indexes: Sequence[Record]) -> None:
        self._ctx, self._stream = view.ctx, called(indexes[0].name)
        self.indexes = {position_of(index.name): index for index in indexes}
        self._after = {position.epoch: parent_of(index) for position, index in self.indexes.items()}
        self._traced: dict[Position, dict[str, int]] = {}

    def ancestry(self, position: Position) -> dict[str, int]:
        """Return, for each epoch that a snapshot descends from, the number of the last ancestor. Its own is first."""
        if position not in self._traced:
            last_of: dict[str, int] = {}
            each: Position | None = position
            while each is not None and each.epoch not in last_of:
                last_of[each.epoch] = each.number
                each = self._parent(each.epoch)
            self._traced[position] = last_of
        return self._traced[position]

    def descends(self, position: Position, ancestor: Position) -> bool:
        return ancestor.number <= self.ancestry(position).get(ancestor.epoch, -1)

    def _parent(self, epoch: str) -> Position | None:
        if epoch not in self._after:
            retirement = self._ctx.retirement(self._stream, epoch)
            self._after[epoch] = retirement.after if retirement else None
        return self._after[epoch]


def checkpoint_in(stream: str, index: Record) -> str:
    """Return the path of the checkpoint in a run's snapshot, or of the save that one host's share belongs to."""
    if is_shared(index):
        return called(index.name).removeprefix(f"{stream}/")
    return Summary.of(index).checkpoint
