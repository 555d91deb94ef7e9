"""Describes each new snapshot of a watched directory, and notices the regressions that only its writer can see."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace

from node.base.files.paths import is_within_any
from node.capture.watch.read_probe import ReadProbe
from node.capture.watch.registry import Registration
from node.capture.watch.update import Update
from node.saves.checkpoint_globs import matches
from node.saves.names import is_log
from protocol.holds import Cause
from protocol.retention import regressions
from protocol.runs.depths import Saved, with_depths, with_earlier_ahead
from protocol.steps import is_behind, newest_of, series_key, step_of
from protocol.streams.summary import Summary, shortened
from storage.snapshots.listing import REWRITTEN_MAX, Listing


@dataclass(slots=True)
class _Changes:
    """The events since the last snapshot."""

    saved: bool = False  # the listing has a new checkpoint
    is_renumbered: bool = False  # the step has fallen, although the command has not started over
    has_repeated: bool = False  # a checkpoint has returned that this attempt had written and deleted
    rewriting: Collection[str] = ()  # the series in which a listed checkpoint is being overwritten
    replaced: bool = False  # the directory has another device or inode
    earlier: Mapping[str, Saved] = field(default_factory=dict)  # the checkpoints of that snapshot


class Progress:
    """Follows one listing. Methods run in the watch's thread, or on the event loop while that thread does not run.

    `known` has the highest `save` and `change` of the stream, so that no other branch has the same numbers.
    """

    def __init__(self, listing: Listing, known: Summary, registration: Registration, probe: ReadProbe) -> None:
        self._listing = listing
        self._highest_numbers = known
        self._registration = registration
        self._probe = probe
        self._copies: list[str] = []  # the next attempt drops them, which must not look like a regression
        self._causes: set[Cause] = set()  # for which this watch has protected a snapshot
        index = listing.index
        self.checkpoints = {path: Saved(ns, index.depths.get(path, 0)) for path, ns in index.checkpoints.items()}
        self._restored = self.checkpoints
        self._changes = _Changes(earlier=self.checkpoints)
        listing.rewritten.clear()

    def newest(self) -> str | None:
        """Return the listing's newest checkpoint."""
        return self._newest_among(self.checkpoints)

    def _newest_among(self, checkpoints: Mapping[str, Saved]) -> str | None:
        depths = {path: each.depth for path, each in checkpoints.items()}
        return newest_of(self._selected(checkpoints), depths)

    def _selected(self, checkpoints: Mapping[str, Saved]) -> dict[str, int]:
        """Return the save times of the checkpoints that `--checkpoints` selects, or of all if it selects none."""
        paths = [path for path in checkpoints if matches(self._registration.checkpoint_globs, path)]
        return {path: checkpoints[path].saved_ns for path in paths or checkpoints}

    def after_update(self, update: Update, is_replaced: bool) -> None:
        """Record the saves that an update has found, and give them their depths. Runs in the watch's thread."""
        self._copies = update.copies
        self._changes.saved |= update.saved
        self._changes.replaced |= is_replaced
        index = self._listing.index
        self._changes.rewriting = {series_key(path) for path in update.pending if path in index.checkpoints}
        before = self.checkpoints
        probe = self._probe
        if self._registration.is_attempt:
            probe.trail.record(self._listing, probe.observation.resumed_from if probe.observation else None)
            added = index.checkpoints.keys() - before.keys()
            self._changes.has_repeated |= any(is_within_any(path, added) for path in probe.trail.repeated)
        if index.checkpoints != {path: each.saved_ns for path, each in before.items()}:
            known = {**probe.at_start, **before}  # one may be unlisted for a while
            saves = with_depths(index.checkpoints, known, probe.descent)
            self.checkpoints = with_earlier_ahead(saves, probe.at_start, probe.descent)
            index.depths = {path: each.depth for path, each in self.checkpoints.items() if each.depth}

    def regression(self) -> Cause | None:
        """Return the regression that the next snapshot has, if its record will not show it or will not explain it.

        There are three: the command has not resumed, the step is lower than before, or files changed together with a
        mount. The history before such a snapshot must be protected from pruning.
        """
        fall = self._fall()
        unread = self._cause_of_command()
        if unread is Cause.NOT_RESUMED:
            return unread
        has_other_mount = self._changes.replaced or self._listing.remounted
        if has_other_mount and self.has_edits() and fall is not Cause.STEP_FELL:
            return Cause.MOUNT_CHANGED
        return fall or unread

    def _cause_of_command(self) -> Cause | None:
        """Return each cause once for a command that has not resumed. Other hosts may get the state from the first."""
        observation = self._probe.observation
        if observation is None or (self._registration.job or {}).get("host"):
            return None
        if observation.has_started_over and not observation.is_declined:  # otherwise the user was told why
            cause = Cause.NOT_RESUMED
        elif observation.is_in_doubt or observation.is_declined:
            cause = Cause.DOUBTED
        else:
            return None
        return None if cause in self._causes else cause

    def _fall(self) -> Cause | None:
        """Return why a step is lower than in the last snapshot, or None. Only steps of one depth can be compared."""
        earlier = self._changes.earlier
        now = self.checkpoints
        depth = max((each.depth for each in now.values()), default=0)
        peers_now = {path: saved_ns for path, saved_ns in self._selected(now).items() if now[path].depth == depth}
        descent = self._probe.descent
        peers = {
            path: each.saved_ns for path, each in earlier.items() if each.depth == depth or not descent.includes(path)
        }
        # The next trial of a study overwrites the first checkpoints, and then continues from those.
        overwritten = {path: saved_ns for path, saved_ns in peers_now.items() if path in peers}
        settled = {path: ns for path, ns in peers_now.items() if series_key(path) not in self._changes.rewriting}
        has_lower_step = regressions.saved_lower_step(peers | overwritten, settled)
        if has_lower_step and (not self._registration.is_attempt or self._has_restarted(peers | overwritten, settled)):
            return Cause.STEP_FELL
        previous = self._newest_among(earlier) or ""
        newest = self.newest() or ""
        if not (is_behind(newest, previous) and self._registration.is_attempt):
            # A batch job may number its results in any order, so it is protected once and without a warning.
            return Cause.DOUBTED if has_lower_step and Cause.DOUBTED not in self._causes else None
        # With `save_total_limit=1`, only the best checkpoint stays at the end (transformers/trainer.py).
        if earlier.get(newest) == now[newest]:
            return Cause.NEWEST_DELETED
        if Cause.NOT_RESUMED in self._causes or Cause.STEP_FELL in self._causes:
            return None  # the records show this fall, and it extends the protection
        self._changes.is_renumbered = self._cause_of_command() is not Cause.NOT_RESUMED
        is_descendant = descent.includes(newest) and previous not in peers
        return None if is_descendant else Cause.DOUBTED

    def _has_restarted(self, earlier: Mapping[str, int], now: Mapping[str, int]) -> bool:
        """Whether a lower step is a trainer's restart within this attempt, and not the next result of a batch job."""
        own = {path: ns for path, ns in earlier.items() if self._restored.get(path, Saved(0, 0)).saved_ns != ns}
        directories = {path: ns for path, ns in now.items() if path in self._listing.folders and path not in earlier}
        return self._changes.has_repeated or regressions.saved_lower_step(own, directories)

    def has_edits(self) -> bool:
        """Whether a file other than a log was added, changed or removed. That is assumed if too many were to tell."""
        rewritten = self._listing.rewritten
        return len(rewritten) >= REWRITTEN_MAX or not all(map(is_log, rewritten))

    def summary(self, before: Summary, cause: Cause | None) -> Summary:
        """Return the fields that describe the listing's content.

        `save` advances with each new checkpoint and `change` with each edit, beyond any that the stream has used.
        """
        listing = self._listing
        checkpoints = listing.index.checkpoints
        newest = self.newest()
        save = before.save
        if self._changes.saved:
            save = max(before.save, self._highest_numbers.save) + 1
        change = before.change or 1
        if self.has_edits():
            change = max(before.change, self._highest_numbers.change) + 1
        step = step_of(newest or "")
        step_count = len(set(map(step_of, checkpoints)))
        checkpoint_files = sum(map(listing.files_in, checkpoints))
        checkpoint_bytes = sum(map(listing.size_of, checkpoints))
        summary = Summary(
            line=before.line,
            save=save,
            change=change,
            files=listing.files,
            size=listing.size - sum(map(listing.size_of, self._copies)),
            loose=max(0, listing.files - checkpoint_files - sum(map(listing.files_in, self._copies))),
            checkpoint="" if newest is None else shortened(newest or "."),
            step=-1 if step is None else step,
            save_size=checkpoint_bytes // max(1, step_count),
        )
        return replace(summary, trained=regressions.trained_after(before, summary, cause, self._changes.is_renumbered))

    def committed(self, cause: Cause | None = None) -> None:
        """Begin to collect the events for the next snapshot. `cause` is the last one's `regression`."""
        if cause is not None:
            self._causes.add(cause)
        self._changes = _Changes(earlier=self.checkpoints)
        self._listing.rewritten.clear()
        self._listing.remounted = False

    def unchanged(self) -> None:
        """Note an update that needed no snapshot. The same files on another mount are no regression."""
        self._changes.replaced = False
        self._listing.remounted = False
