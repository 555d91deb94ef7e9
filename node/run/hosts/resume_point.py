"""Decides what the hosts of a job resume from. Only the first host decides, and `agreement` tells the others."""

import time
from collections.abc import Collection, Sequence
from dataclasses import asdict, dataclass, field
from typing import Any

from node.run.hosts.own_steps import common_step_id
from node.run.hosts.plain_checkpoints import UNNUMBERED
from node.run.hosts.rendezvous import Note
from node.run.hosts.save_steps import is_restorable, newest_step, reason_to_wait
from node.run.hosts.saves import Saves
from node.run.restoring.resume import RETRY_SECONDS, Resumption
from node.saves.proofs import NAMES_A_RANK
from protocol.errors import Code, SporeError
from protocol.steps import has_advanced
from storage.portable.shares import Row
from storage.snapshots.listing import Listing


@dataclass(frozen=True, slots=True)
class ResumePoint:
    """What all hosts resume from. At most one field is set; with none, each host starts from the files that it has."""

    saves: tuple[str, ...] = ()  # the ids of one step's saves
    snapshot: str = ""  # the first host's, whose newest checkpoints every host copies
    step: int | None = None  # each host has its own checkpoint of this step, and moves later ones aside
    step_id: str = ""  # in place of `step`, if the hosts have a step id in common

    def as_fields(self) -> dict[str, Any]:
        """Return the fields for the first host's note. Other releases tell the cases apart by which key is present."""
        return {name: value for name, value in asdict(self).items() if value not in ((), "", None)}

    @staticmethod
    def parse(fields: dict[str, Any]) -> ResumePoint:
        """Read the choice in the first host's note."""
        saves = tuple(fields.get("saves", ()))
        return ResumePoint(saves, fields.get("snapshot", ""), fields.get("step"), fields.get("step_id", ""))


LOCAL_FILES = ResumePoint()
BEFORE_FIRST_STEP = ResumePoint(step=-1)  # every host moves all its numbered checkpoints aside


@dataclass(slots=True)
class Chooser:
    """Chooses the resume point, again after each failure to restore it. Methods raise CommandError."""

    resumption: Resumption
    saves: Saves
    _given_up: set[str] = field(default_factory=set)  # the ids of the saves that --force skips
    _retry_until: float | None = None  # set at the first failure, and again after each gain

    def choose(self, offers: list[Note]) -> ResumePoint:
        """Choose what a job resumes from. `offers` has each host's note, with the steps of its own checkpoints.

        Only the first host chooses, so that all ranks load the same step. Saves come first. Otherwise hosts that write
        checkpoints of their own need a common step. If only the first host writes any, the others copy them from its
        snapshot.
        """
        snapshot = self.newest_available_snapshot()
        listing = self.listing_of(snapshot)
        if saves := self.choose_saves(listing):
            return ResumePoint(saves=tuple(save["id"] for save in saves))
        other_hosts = offers[1:]
        names = [path.rpartition("/")[2] for path in listing.index.checkpoints]
        if any(map(NAMES_A_RANK.search, names)):  # each rank needs its own file, so a host without any counts too
            return self._common_point(offers)
        if any(offer.steps for offer in other_hosts):
            return self._common_point([offer for offer in offers if offer.steps])
        if snapshot is None or not snapshot["checkpoint"]:
            return LOCAL_FILES
        is_first_save = snapshot["save"] < 2 and snapshot["step"] is not None
        if is_first_save and any(offer.earlier for offer in other_hosts):
            return BEFORE_FIRST_STEP  # the other hosts may have been about to write their first checkpoint too
        return ResumePoint(snapshot=snapshot["snapshot"])

    def newest_available_snapshot(self) -> Row | None:
        """Return the first host's newest complete snapshot whose parts are all on reachable nodes, if any."""
        return next((row for row in self.resumption.complete_snapshots() if row["available"]), None)

    def listing_of(self, snapshot: Row | None) -> Listing:
        """Read a snapshot's listing to learn its checkpoints. It is empty if there are none, or if the read fails.

        A failure is not reported here, because every host reads the listing again if the snapshot is chosen. An
        unavailable bucket raises CommandError, because an older save would be chosen without the listing.
        """
        if snapshot is not None and snapshot["checkpoint"]:
            try:
                return self.resumption.source_of(snapshot["snapshot"]).listing()
            except SporeError as error:
                if error.code is Code.BUCKET_UNAVAILABLE:
                    raise
        return Listing()

    def _common_point(self, offers: list[Note]) -> ResumePoint:
        """Choose the newest step that every host has. Hosts whose checkpoints have no steps do not count.

        If the hosts have only one step among them, the job died during its first save and starts over. With more steps
        and none in common, a start would discard progress, so it needs --force.
        """
        counted = [offer for offer in offers if offer.steps != [UNNUMBERED]]
        numbered = [set(offer.steps) - {UNNUMBERED} for offer in counted]
        if not any(numbered):
            return LOCAL_FILES
        if step_id := common_step_id([offer.step_ids for offer in counted]):
            return ResumePoint(step_id=step_id)
        if common := set.intersection(*numbered):  # the hosts name their files differently
            return ResumePoint(step=max(common))
        if len(set.union(*numbered)) > 1 and not self.resumption.force:
            why = "its hosts have no step in common; let the script keep at least two checkpoints"
            raise self.resumption.unavailable_error(why)
        return BEFORE_FIRST_STEP

    def choose_saves(self, listing: Listing, local: Collection[str] = ()) -> list[Row]:
        """Return the saves of the step to resume from. This waits while a newer step may still become available.

        Falling back at once would repeat steps whose save is only on a node that is briefly down. Returns [] if no save
        is usable, or if a plain checkpoint in `listing` or in `local` has superseded them.
        """
        resumption = self.resumption
        until = time.monotonic() + resumption.seconds
        has_announced_wait = False
        while True:
            rows = [row for row in self.saves.rows() if not row["abandoned"]]
            if not rows:
                return []
            saves = newest_step(rows, self._given_up)
            newest = saves[0] if saves else rows[0]
            if self._is_superseded(newest, listing, local):
                return []
            skipped = rows[: rows.index(newest)] if saves else rows
            why = reason_to_wait(skipped, bool(saves), resumption.absent_nodes())
            if not why or resumption.force:
                self._report_skipped(skipped)
                return saves
            if time.monotonic() > until:
                raise resumption.unavailable_error(why)
            if not has_announced_wait:
                resumption.say(f"waiting up to {resumption.seconds:g} s: {why}")
            has_announced_wait = True
            time.sleep(RETRY_SECONDS)

    def _report_skipped(self, skipped: list[Row]) -> None:
        """Tell the user why the run does not resume from its newest save, if that is incomplete or unreachable."""
        if skipped and not is_restorable(skipped[0]):
            why = skipped[0]["why"] or "some of it is on no reachable node"
            self.resumption.say(f"{skipped[0]['path']} is skipped: {why}")

    def _is_superseded(self, save: Row, listing: Listing, local: Collection[str]) -> bool:
        """Whether a single host has continued the run since a save, and has written a checkpoint of its own.

        Resuming from the save would then discard that progress. A mere copy of the save in a snapshot does not count.
        """
        if not save["continued"]:
            return False
        plain = (*listing.index.checkpoints, *local)
        advanced = {path for path in plain if has_advanced(path, save["path"])}
        if advanced != {save["path"]} or not save["available"]:
            return bool(advanced)
        try:
            return not self.saves.is_copied_in(save, listing)
        except SporeError as error:
            if error.code is Code.BUCKET_UNAVAILABLE:
                raise
            return False  # the restore reports why the save cannot be read

    def note_failure(self, save_ids: Sequence[str], why: str, has_gained: bool = False) -> None:
        """Pause before the next choice, because a destroyed node counts as a holder for a few more seconds.

        Once failures have lasted for the timeout, this raises CommandError. With --force it skips these saves instead.
        The timeout starts again if the failed try `has_gained`, as `RestoreProgress` defines it.
        """
        if self._retry_until is None or has_gained:
            self._retry_until = time.monotonic() + self.resumption.seconds
        if time.monotonic() > self._retry_until:
            if not (self.resumption.force and save_ids):
                raise self.resumption.unavailable_error(why)
            self._given_up.update(save_ids)
        time.sleep(RETRY_SECONDS)
