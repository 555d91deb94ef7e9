"""Describes each new snapshot of a watched directory, and notices the regressions that only its writer can see."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from itertools import islice

from node.base.files.paths import is_within_any, with_parents
from node.capture.watch.deferral import NOT_RESUMED
from node.capture.watch.read_probe import Expectation, ReadProbe, mtimes_of, state_among
from node.capture.watch.registry import Registration
from node.capture.watch.terms import Choice
from node.capture.watch.update import Update
from node.saves.checkpoint_globs import matches
from node.saves.names import is_log, may_be_save
from protocol.holds import Cause
from protocol.retention import regressions
from protocol.runs import resuming
from protocol.runs.resuming import Saved
from protocol.steps import folder_of, is_behind, is_setting, newest_of, series_key, step_of
from protocol.streams.summary import Summary, shortened
from storage.snapshots.listing import REWRITTEN_MAX, Listing

FILES_MAX = 1_000  # per checkpoint; the files to observe are chosen among them
OBSERVED_MAX = 32  # files of each checkpoint that `spore run` has not named


@dataclass(slots=True)
class _Changes:
    """The events since the last snapshot."""

    saved: bool = False  # the listing has a new checkpoint
    has_started_over: bool = False  # the command has saved without having read its checkpoint
    may_fall: bool = False  # the first save since the command passed over the newest checkpoint on purpose
    is_renumbered: bool = False  # the command has resumed, and then saved under a lower number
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
        self._has_diverged = False  # it has loaded another checkpoint, or automatic resume has declined the newest
        self._may_warn = False  # the command was given a checkpoint, and has not been found to start over
        self._unlisted: Collection[str] = probe.expected.unlisted if probe.expected else ()
        index = listing.index
        self.checkpoints = {path: Saved(ns, index.depths.get(path, 0)) for path, ns in index.checkpoints.items()}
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

    def expect_read(self, choice: Choice, pending: Collection[str] = ()) -> None:
        """Begin to observe which checkpoint the command loads. The agent still has to read the `pending` paths.

        Without a choice, as in a run's further directory, the newest checkpoint is observed to explain a lower step.
        """
        files = {path: self._checkpoint_with(path, choice.checkpoint) for path in choice.files}
        chosen = next(iter(files.values()), self.newest())
        if chosen is None:
            return
        equivalents = list(dict.fromkeys(files.values()))
        for checkpoint in (chosen, *self._alternatives_to(chosen)):
            if checkpoint not in equivalents:
                for path in self._state_files(checkpoint):
                    files.setdefault(path, checkpoint)
        unread = {files[path] for path in files if is_within_any(path, pending)}
        observed = {path: checkpoint for path, checkpoint in files.items() if unread.isdisjoint((chosen, checkpoint))}
        known = self.checkpoints if choice.uses_depths else {}
        mtimes_ns = mtimes_of(self._registration.path, observed)
        self._probe.expect(Expectation(chosen, observed, equivalents, known, choice.is_required, [*pending], mtimes_ns))
        if choice.is_required:
            models = [path for path in self.checkpoints if resuming.needs_guard(path, chosen, files.values())]
            self._probe.guard({path: model for model in models for path in self._state_files(model)})
        self._unlisted = pending
        is_first_host = not (self._registration.job or {}).get("host")  # the others may get the state from it
        self._may_warn = is_first_host and bool(self.checkpoints and choice.files)

    def _checkpoint_with(self, file: str, chosen: str | None) -> str:
        """Return the checkpoint that a file belongs to: the chosen one, a listed one, or else the file itself."""
        tops = ("", *with_parents(file))
        if chosen is not None and chosen in tops:
            return chosen
        return next((top for top in tops if top in self.checkpoints), file)

    def _alternatives_to(self, chosen: str) -> list[str]:
        """List the checkpoints that a command may prefer. Each directory's last comes first, as watches are limited."""
        saved_ns = self._selected(self.checkpoints)
        paths = sorted((path for path in saved_ns if resuming.is_alternative(path, chosen)), key=saved_ns.__getitem__)
        last_by_folder = {folder_of(path): path for path in paths}
        return [*last_by_folder.values(), *reversed(paths)]

    def _state_files(self, checkpoint: str) -> list[str]:
        if checkpoint not in self._listing.folders:
            return [checkpoint]
        files = (entry.path for entry in self._listing.below(checkpoint) if entry.type == "f")
        return state_among(list(islice(files, FILES_MAX)))[:OBSERVED_MAX]

    def after_update(self, update: Update, is_replaced: bool) -> None:
        """Judge the saves that an update has found, and give them their depths. Runs in the watch's thread."""
        self._copies = update.copies
        self._changes.saved |= update.saved
        self._changes.replaced |= is_replaced
        index = self._listing.index
        self._changes.rewriting = {series_key(path) for path in update.pending if path in index.checkpoints}
        before = self.checkpoints
        saves = [path for path, ns in index.checkpoints.items() if path not in before or before[path].saved_ns != ns]
        saves.sort(key=index.checkpoints.__getitem__)
        # A guarded file keeps the rest of its save out of the listing, and that rest may stop the command or the guard.
        held = [path for path, why in update.pending.items() if why is NOT_RESUMED]
        held = [path for path in held if path in before or may_be_save(path)]
        globs = self._registration.checkpoint_globs
        selected = [path for path in saves + held if not globs or matches(globs, path)]
        selected = [path for path in selected if path in before or not is_within_any(path, self._unlisted)]
        self._unlisted = [path for path in self._unlisted if path in update.pending]
        verdict = self._probe.judge(selected)
        if update.saved and not (saves and all(map(is_setting, saves))):
            self._changes.has_started_over = self._probe.is_mistake(verdict)
            if not self._has_diverged:
                self._has_diverged = self._changes.may_fall = self._probe.is_declined or verdict.is_alternative
        if saves or len(before) != len(index.checkpoints):
            at_start = self._probe.expected.known if self._probe.expected else {}  # one may be unlisted for a while
            self.checkpoints = resuming.with_depths(index.checkpoints, {**at_start, **before}, self._probe.descent)
            index.depths = {path: each.depth for path, each in self.checkpoints.items() if each.depth}

    def regression(self) -> Cause | None:
        """Return the regression that the next snapshot has, if its record will not show it or will not explain it.

        There are three: the command saved without having read its checkpoint, the step is lower than before, or files
        changed together with a mount. The history before such a snapshot must be protected from pruning.
        """
        if self._changes.has_started_over and self._may_warn:
            return Cause.NOT_RESUMED
        fall = self._fall()
        has_other_mount = self._changes.replaced or self._listing.remounted
        if has_other_mount and self.has_edits() and fall is not Cause.STEP_FELL:
            return Cause.MOUNT_CHANGED
        return fall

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
        if regressions.saved_lower_step(peers | overwritten, settled) and not self._changes.may_fall:
            return Cause.STEP_FELL
        previous = self._newest_among(earlier) or ""
        newest = self.newest() or ""
        if not (is_behind(newest, previous) and self._registration.is_attempt):
            return None
        # With `save_total_limit=1`, only the best checkpoint stays at the end (transformers/trainer.py).
        keeps_older = earlier.get(newest) == now[newest]
        self._changes.is_renumbered = not keeps_older and descent.includes(newest) and previous not in peers
        return Cause.NEWEST_DELETED if keeps_older or self._has_diverged else None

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

    def committed(self) -> None:
        """Begin to collect the events for the next snapshot."""
        self._may_warn &= not self._changes.has_started_over
        self._changes = _Changes(earlier=self.checkpoints)
        self._listing.rewritten.clear()
        self._listing.remounted = False

    def unchanged(self) -> None:
        """Note an update that needed no snapshot. The same files on another mount are no regression."""
        self._changes.replaced = False
        self._listing.remounted = False
