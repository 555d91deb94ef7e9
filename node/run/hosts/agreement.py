"""Makes all hosts of a job resume from one step.

Each host restores its own snapshot, which has its logs. The first host then chooses a resume point, and every host
restores what it needs of it. If one cannot, the first host chooses again. No command starts before all are ready.
"""

import secrets
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial

from node.base.ipc.errors import CommandError
from node.commands.restore import set_aside_torn
from node.commands.restore.publication import Aside
from node.commands.restore.source import LOCAL_CODES
from node.commands.restore.workflow import discard_staged, restore_errors
from node.run.hosts import own_steps, plain_checkpoints
from node.run.hosts.rendezvous import TEXT_MAX, Note, Rendezvous
from node.run.hosts.resume_point import Chooser, ResumePoint
from node.run.hosts.save_download import discard_save_downloads
from node.run.hosts.saves import Recipient, Saves, shares_in
from node.run.restoring.resume import KnownRun, Resumption
from node.saves.checkpoints import Found, checkpoints_in
from protocol.errors import Code, SporeError
from protocol.shares.records import Job
from storage.portable.shares import Row


@dataclass(frozen=True, slots=True)
class Start:
    """How a host's directory was prepared."""

    continued: bool = False  # it has the newest snapshot of its watch
    saves: tuple[str, ...] = ()  # the multi-host saves of the step that the trainer must load, newest first

    @property
    def checkpoint(self) -> str | None:
        """The save that stands for that step."""
        return self.saves[0] if self.saves else None


def watch_name(run: str, host: int) -> str:
    """Return the name under which a host's own directory is stored. The first host uses the run's name."""
    return f"{run}/host-{host}" if host else run


class Agreement:
    """Restores one host's directory. With `whole`, it gets the files of all ranks. Methods raise CommandError."""

    def __init__(self, resumption: Resumption, known: KnownRun, whole: bool) -> None:
        self._resumption = resumption
        self._known = known
        self._whole = whole
        self._folder = resumption.folder
        self._globs = resumption.globs
        self._saves = Saves(resumption.directory, resumption.name, resumption.folder, resumption.progress)
        self._chooser = Chooser(resumption, self._saves)

    def restore_alone(self) -> Start:
        """Restore the directory of a run's only writer: its snapshot, and then any newer save of several hosts.

        A run that several hosts began can thus continue on one host, or on a shared disk. No snapshot has the files of
        their saves.
        """
        resumption = self._resumption
        save_paths = {row["path"] for row in self._saves.rows()}
        continued = resumption.restore(self._known.absent_nodes, self._known.was_written_here, leave=save_paths)
        if not continued:  # an unused download wastes space, and some trainers refuse a directory that is not empty
            discard_staged(self._folder)
        if save_paths and (restored := self._restore_newest_step(save_paths)):
            return Start(continued, restored)
        self._try_restore(lambda _: discard_save_downloads(self._folder))
        if save_paths:  # the restore of the snapshot has left the local shares alone, and none of them is used
            resumption.report_set_aside(set_aside_torn(self._folder, globs=self._globs))
        return Start(continued)

    def _restore_newest_step(self, save_paths: set[str]) -> tuple[str, ...]:
        """Restore all ranks' files of the newest usable step, and return its saves' paths, or () if none is to be used.

        A run's only writer has no other hosts to load their own shares, so it needs all files. After a failure it
        chooses again, because a holder may have gone.
        """
        chooser = self._chooser
        checkpoints = checkpoints_in(self._folder, self._globs)
        local = [found.path for found in checkpoints if found.whole and found.path not in save_paths]
        listing = chooser.listing_of(chooser.newest_available_snapshot())
        recipient = Recipient(may_take_host_files=self._resumption.force)
        while saves := chooser.choose_saves(listing, local):
            began = time.monotonic()
            failure = self._try_restore(partial(self._saves.restore_step, saves, recipient))
            if not failure:
                return tuple(save["path"] for save in saves)
            chooser.note_failure([save["id"] for save in saves], failure, self._resumption.progress.gained_at > began)
        return ()

    def restore_together(self, rendezvous: Rendezvous, job: Job) -> Start:
        """Restore this host's directory to the point that the first host chooses, and wait until all hosts have.

        The ranks of one trainer must all load the same step, so no command may start before all hosts have it. If any
        host fails, the first one chooses again. Raises RegroupError if a host leaves.
        """
        is_first_host = job.host == 0
        continued = self._restore_and_offer_own(rendezvous, job)
        choice_id = None
        while True:
            if is_first_host:
                self._announce_choice(rendezvous)
            choice_id, point = _await_new_choice(rendezvous, choice_id)
            began = time.monotonic()
            failure = self._try_restore(partial(self._restore_point, point, rendezvous, job))
            if failure:
                has_gained = self._resumption.progress.gained_at > began
                rendezvous.post(failed=choice_id, why=failure[:TEXT_MAX], gained=has_gained, ready="")
            else:
                rendezvous.post(failed="", why="", gained=False, ready=choice_id)
            notes = _await_results(rendezvous, choice_id)
            if all(note.ready == choice_id for note in notes):
                saves = self._saves_of(point) if point.saves else []
                return Start(continued, tuple(save["path"] for save in saves))
            failures = [f"host {host}: {note.why}" for host, note in enumerate(notes) if note.failed == choice_id]
            if is_first_host and failures:
                self._chooser.note_failure(point.saves, failures[0], any(note.gained for note in notes))

    def _restore_and_offer_own(self, rendezvous: Rendezvous, job: Job) -> bool:
        """Restore this host's own snapshot, and offer its steps to the first host. Returns whether there was one.

        The first host needs all offers to choose a step that every host has.
        """
        folder = self._folder
        own = replace(self._resumption, name=watch_name(self._resumption.name, job.host))
        shares = shares_in(folder, self._globs)
        # Machines may swap their ranks, so the directory may still have another host's checkpoints.
        self._try_restore(
            partial(plain_checkpoints.assign_to_host, folder, self._globs, own.directory, job.host, shares)
        )
        continued = own.restore(self._known.absent_nodes, wrote_last=False, leave=shares)
        self._try_restore(lambda _: plain_checkpoints.convert_copies_file(folder, self._globs))
        checkpoints = plain_checkpoints.own_checkpoints(folder, self._globs, shares_in(folder, self._globs))
        steps = plain_checkpoints.steps_of(checkpoints)
        rendezvous.post(offered=True, steps=steps, step_ids=own_steps.step_ids_of(checkpoints), earlier=own.exists())
        return continued

    def _announce_choice(self, rendezvous: Rendezvous) -> None:
        """Choose the resume point once all hosts have made their offers. A new id marks each choice, even the same."""
        offers = rendezvous.wait(lambda notes: all(note.offered for note in notes))
        point = self._chooser.choose(offers)
        rendezvous.post(choice=point.as_fields() | {"id": secrets.token_hex(4)})

    def _try_restore(self, restore: Callable[[Aside], None]) -> str:
        """Run one step of a restore. Returns "" if it succeeds, or why it failed if another try or choice may help.

        A failure of this machine, such as a full disk, raises CommandError, because an older checkpoint is no remedy.
        So does a bucket that has been unavailable for the whole timeout.
        """
        resumption = self._resumption
        aside = Aside(str(self._folder))
        with restore_errors(resumption.name, self._folder):
            try:
                restore(aside)
            except SporeError as error:
                if error.code in (*LOCAL_CODES, Code.CONFLICT, Code.BUCKET_UNAVAILABLE):
                    raise
                return str(error).encode("ascii", "replace").decode()  # other characters would overfill a note
            finally:
                resumption.report_set_aside(aside.paths)
        return ""

    def _saves_of(self, point: ResumePoint) -> list[Row]:
        """Look up the saves that the first host chose. Raises CommandError if their records have not arrived here."""
        by_id = {row["id"]: row for row in self._saves.rows() if row["whole"]}
        if any(save_id not in by_id for save_id in point.saves):
            raise CommandError("its node does not have the records of the chosen save", code=Code.UNAVAILABLE)
        return [by_id[save_id] for save_id in point.saves]

    def _restore_point(self, point: ResumePoint, rendezvous: Rendezvous, job: Job, aside: Aside) -> None:
        """Change this host's directory so that its trainer resumes from the chosen point.

        Every host calls this with the first host's choice. The point is a multi-host save to download, the first host's
        snapshot to copy from, or else a step that this host has already.
        """
        if point.saves:
            saves = self._saves_of(point)
            self._saves.restore_step(saves, self._recipient(saves, rendezvous, job), aside)
            return
        discard_save_downloads(self._folder)
        if point.snapshot:
            source = self._resumption.source_of(point.snapshot)
            plain_checkpoints.copy_newest(source, self._folder, self._globs, job.host == 0, aside)
        else:
            self._set_aside_unusable(point, aside)

    def _recipient(self, saves: list[Row], rendezvous: Rendezvous, job: Job) -> Recipient:
        """Decide whether this host needs only its own share: it does if it runs the ranks that wrote that share.

        That spares it the download of the other ranks' files. If the job's size or order has changed, a rank may read
        any file.
        """
        has_same_size = all(save["hosts"] == job.hosts and save["world"] == job.world for save in saves)
        has_same_ranks = rendezvous.keeps_ranks and has_same_size
        return Recipient(
            job.host,
            only_own_ranks=has_same_ranks and not self._whole,
            may_take_host_files=has_same_ranks or self._resumption.force,
        )

    def _set_aside_unusable(self, point: ResumePoint, aside: Aside) -> None:
        """Move aside the local checkpoints that the other hosts cannot resume from, so that no trainer picks one.

        They are those after the agreed step, and shares that are incomplete or belong to a save that was not chosen.
        """
        shares = shares_in(self._folder, self._globs)
        save_paths = {row["path"] for row in self._saves.rows()}
        checkpoints = checkpoints_in(self._folder, self._globs)
        later = _later_paths(checkpoints, point)
        for found in checkpoints:
            is_unusable_share = found.path in shares and (found.path in save_paths or not found.whole)
            if found.path and (found.path in later or is_unusable_share):
                aside.move([found.path])


def _later_paths(checkpoints: list[Found], point: ResumePoint) -> set[str]:
    """Return the paths of the checkpoints after the step that the hosts have agreed on, if there is one."""
    if point.step_id:
        return own_steps.later_than_step(checkpoints, point.step_id)
    if point.step is None:
        return set()
    return {found.path for found in checkpoints if found.step is not None and found.step > point.step}


def _await_new_choice(rendezvous: Rendezvous, previous_id: str | None) -> tuple[str, ResumePoint]:
    """Wait until the first host announces a choice other than the previous one. Returns its id and its content.

    After a failed restore the old choice stays in the note for a while, and a host must not try that one again.
    """

    def has_new_choice(notes: list[Note]) -> bool:
        return notes[0].choice.get("id") not in (None, previous_id)

    choice = rendezvous.wait(has_new_choice)[0].choice
    return choice["id"], ResumePoint.parse(choice)


def _await_results(rendezvous: Rendezvous, choice_id: str) -> list[Note]:
    """Wait until all hosts have restored a choice, or one has failed to, or the first host has chosen again.

    The caller starts the command only if all are ready, so that no trainer begins at a step that another host lacks.
    """

    def is_decided(notes: list[Note]) -> bool:
        are_all_ready = all(note.ready == choice_id for note in notes)
        has_failure = any(note.failed == choice_id for note in notes)
        is_outdated = notes[0].choice.get("id") != choice_id
        return are_all_ready or has_failure or is_outdated

    return rendezvous.wait(is_decided)
