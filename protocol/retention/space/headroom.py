"""Decides which unreplicated saves a node gives up, so that the trainer's next save finds space on their volume.

`RULES` has the reasons for giving up a save, and `in_order` says which save goes first. These are pure functions of a
few numbers. `held_saves` applies them to the replication backlog.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import StrEnum

MARGIN_SHARE = 8  # an eighth of a save stays free: saves grow, and the trainer writes between two measurements
ALLOWANCE_BYTES_MIN = 12 << 20  # no save is given up for less space than the manifest and the WAL may take
STEP_SHARE = 32  # a smaller loss of space comes from logs, and not from a save
REST_MS = 120_000  # a trainer may pause this long within a save, while it gathers the optimizer's state
ROTATION_MS = 30_000  # a trainer deletes an earlier save within this time of writing the next one


@dataclass(frozen=True, slots=True)
class HeldSave:
    """The files of one unreplicated save that only spore keeps on a volume."""

    name: str
    saved_at: int  # any timestamp that orders the saves
    size_bytes: int  # the space that giving it up frees
    has_remote_copy: bool = False  # another node has each of these files, so nothing is lost
    is_begun: bool = False  # its upload has begun
    is_newest: bool = False  # the trainer has deleted it, and no later save is known
    is_protected: bool = False  # by a hold, or because a regression followed it
    is_in_turn: bool = False  # the upload in progress needs it; without it, a slow uplink would never finish a save

    @property
    def is_precious(self) -> bool:
        """Whether it may be all that is left of a directory that was deleted by mistake."""
        return (self.is_newest or self.is_protected) and not self.has_remote_copy


@dataclass(frozen=True, slots=True)
class SaveProgress:
    """Estimates from a volume's space how much of the next save is written.

    The *room* is the space that would be free without spore's files. It falls during a save, and returns to its peak
    when the trainer deletes an earlier one.
    """

    peak_bytes: int = 0
    room_bytes: int = 0
    step_bytes: int = 0  # the room after its last significant change
    changed_ms: int = 0
    fell_ms: int = 0  # when the room last fell significantly

    @property
    def written_bytes(self) -> int:
        return self.peak_bytes - self.room_bytes

    def is_saving(self, now_ms: int) -> bool:
        """Whether a save is being written, or has just ended."""
        return now_ms - self.fell_ms < ROTATION_MS

    def after(self, room_bytes: int, save_bytes: int, now_ms: int) -> SaveProgress:
        """Return the estimate after a new measurement."""
        has_changed = abs(room_bytes - self.step_bytes) > save_bytes // STEP_SHARE
        is_at_rest = now_ms - self.changed_ms > REST_MS and not has_changed
        is_next_save = self.peak_bytes - room_bytes > save_bytes + 2 * margin_bytes(save_bytes)
        peak_bytes = room_bytes if is_at_rest or is_next_save else max(self.peak_bytes, room_bytes)
        if has_changed:
            fell_ms = now_ms if room_bytes < self.step_bytes else self.fell_ms
            return SaveProgress(peak_bytes, room_bytes, room_bytes, now_ms, fell_ms)
        return SaveProgress(peak_bytes, room_bytes, self.step_bytes, self.changed_ms, self.fell_ms)


def margin_bytes(save_bytes: int) -> int:
    return save_bytes // MARGIN_SHARE


def needed_bytes(save_bytes: int, written_bytes: int = 0) -> int:
    """Return the space that must stay free for the rest of the trainer's next save."""
    return max(0, save_bytes - written_bytes) + margin_bytes(save_bytes)


def outweighs_saves(linked_bytes: int, save_bytes: int) -> bool:
    """Whether deleted files are so much larger than any known checkpoint that its free space is no margin for them."""
    return linked_bytes // STEP_SHARE > needed_bytes(save_bytes)


@dataclass(frozen=True, slots=True)
class Space:
    """What one measurement says about a volume, and about the next save of its trainer."""

    free_bytes: int  # once the files that are being unlinked are gone
    save_bytes: int  # the size of the next save, or 0 if none is expected
    written_bytes: int  # the part of that save which is on the volume already
    is_guess: bool  # `save_bytes` is the size of deleted files, which may be saves in an unknown format, or just data
    is_saving: bool
    is_ample: bool  # the volume is known to have room for the next few saves


class Reason(StrEnum):
    """Why a save is given up. The value ends the sentence of the warning."""

    BEYOND_ALLOWANCE = "spore keeps only one such save on a disk that may lack room for the next few"
    NEXT_SAVE = "the next save needs its space"
    RUNNING_OUT = "its disk is running out of space"


def _may_lack_room(space: Space) -> bool:
    return not space.is_ample


def _next_save_does_not_fit(space: Space) -> bool:
    if space.is_guess or not space.save_bytes:
        return False
    return space.free_bytes < needed_bytes(space.save_bytes, space.written_bytes)


def _is_running_out(space: Space) -> bool:
    """Whether deleted files that are no known checkpoint must go. Nothing shows that more will be written."""
    share = MARGIN_SHARE if space.is_saving else STEP_SHARE
    return space.is_guess and space.free_bytes < space.save_bytes // share


# Each reason, and when it applies. `beyond_allowance` chooses the saves for the first, and `to_give_up` for the others.
RULES: tuple[tuple[Reason, Callable[[Space], bool]], ...] = (
    (Reason.BEYOND_ALLOWANCE, _may_lack_room),
    (Reason.NEXT_SAVE, _next_save_does_not_fit),
    (Reason.RUNNING_OUT, _is_running_out),
)


def in_order(saves: Sequence[HeldSave]) -> list[HeldSave]:
    """Return saves in the order in which they are given up.

    1. Those that another node has.
    2. Those that wait for their upload, oldest first.
    3. Those whose upload has begun, newest first, so that one of them still becomes durable.
    4. Protected ones, newest first.
    """

    def rank(save: HeldSave) -> tuple[int, int]:
        if save.has_remote_copy:
            return 1, save.saved_at
        if save.is_protected:
            return 4, -save.saved_at
        if save.is_begun:
            return 3, -save.saved_at
        return 2, save.saved_at

    return sorted(saves, key=rank)


def beyond_allowance(saves: Sequence[HeldSave], save_bytes: int, charged_bytes: int) -> list[HeldSave]:
    """Return those of one trainer's saves that exceed the room for one checkpoint of `save_bytes`.

    Other files of spore take `charged_bytes` of that room. The volume may well have more, so the precious saves and
    the upload in progress always stay.
    """
    allowance_bytes = max(needed_bytes(save_bytes), ALLOWANCE_BYTES_MIN)
    excess_bytes = charged_bytes + sum(save.size_bytes for save in saves) - allowance_bytes
    chosen = []
    for save in in_order(saves):
        if excess_bytes > 0 and not (save.is_precious or save.is_in_turn):
            chosen.append(save)
            excess_bytes -= save.size_bytes
    return chosen


def to_give_up(
    saves: Sequence[HeldSave], free_bytes: int, save_bytes: int, written_bytes: int = 0, is_saving: bool = False
) -> list[HeldSave]:
    """Return the fewest saves, in order, after whose deletion the next save of `save_bytes` fits.

    A precious save stays until the trainer `is_saving`, or the volume is nearly full.
    """
    missing_bytes = needed_bytes(save_bytes, written_bytes) - free_bytes
    is_urgent = is_saving or free_bytes < margin_bytes(save_bytes)
    chosen: list[HeldSave] = []
    for save in in_order(saves):
        if missing_bytes <= 0 or (save.is_precious and not is_urgent):
            break
        chosen.append(save)
        missing_bytes -= save.size_bytes
    return chosen
