"""The actions of hosts that take turns on a path, also before they have seen each other's changes."""

import time

from tests.stress.comparison.cluster import pattern_of
from tests.stress.comparison.history import History, NoCandidateError
from tests.stress.comparison.layout import KINDS, SHARED, SITE_OF, SITES, Shape
from tests.stress.comparison.programs import Programs
from tests.stress.comparison.reference import Difference, Item

COPIED_KINDS = ("rollouts", "rollouts", "flags", "batches", "candidates", "nets")
RERUN_SECONDS = 1.0  # after a deletion, whose tombstone follows a second later


class Turns:
    def __init__(self, history: History) -> None:
        self.history = history
        self.random = history.random
        self.cluster = history.cluster
        self.reference = history.reference
        self.journal = history.journal

    # --- hosts that start with copies ---

    def copy_old_disk(self, absent: str) -> None:
        """Give the learner's files to the other consumers too. A host that starts after a deletion would keep them."""
        for kind in map(KINDS.get, COPIED_KINDS):
            item = self.history.add_unnumbered("learner", kind)
            item.is_copied = True
            sites = [site for site in SITES if kind.is_wanted_on(site) and site not in ("learner", absent)]
            for site in (site for site in sites if site not in self.cluster.guests):
                self._write_again(site, item, self._files_of(item))
            self.journal.note(f"{', '.join(sites)} start with copies of {item.path}", item.path)

    def await_first_records(self) -> None:
        for site in SITES:
            self.history.flush(site)

    def _files_of(self, item: Item) -> dict[str, bytes]:
        top = self.reference.plain.root / item.path
        return {str(file.relative_to(top)): file.read_bytes() for file in (top, *top.rglob("*")) if file.is_file()}

    def _write_again(self, site: str, item: Item, files: dict[str, bytes]) -> None:
        programs = self.reference.sites[site]
        if item.kind.shape is Shape.DIRECTORY:
            programs.write_directory(item.path, files)
        else:
            self.random.choice([programs.write_in_place, programs.write_by_rename])(item.path, files["."])

    # --- changes that cross ---

    def _is_settled(self, item: Item) -> bool:
        """Whether an item is a cluster-wide file or directory that every consumer has."""
        is_plain = item.kind.propagates and not (item.kind.is_live or item.kind.is_per_node)
        return is_plain and not item.changed_by

    def _other_writer(self, item: Item, deleter: str) -> str | None:
        """Choose another site that has an item, and whose next version would replace it everywhere."""
        sites = [site for site in self.cluster.writers(item.kind) if site != deleter and self.cluster.gets_events(site)]
        if item.kind.has_handover:
            return self.random.choice(sites) if sites else None
        return item.writer if item.writer in sites and not item.is_copied else None

    def rerun(self) -> None:
        """One site deletes an item, and another writes the same bytes before the deletion has arrived."""

        def is_possible(site: str, item: Item) -> bool:
            return self._is_settled(item) and self.history.spreads_deletion(site, item)

        site, item = self.history.choose(is_possible)
        worker = self._other_writer(item, site)
        if worker is None:
            raise NoCandidateError
        self.journal.note(f"{site} deletes {item.path}, and {worker} writes the same bytes again", item.path)
        self.history.delete_locally(site, item)
        time.sleep(RERUN_SECONDS)
        self._write_again(worker, item, self._files_of(item))
        item.written_at = time.time()
        item.changed_by.append(site)
        self.history.note_written(worker, item)
        self.history.flush(worker)  # the deletion would cover a rewrite that is deleted or moved before it is recorded

    def delete_cut_off(self) -> None:
        """A host that is cut off deletes its outdated file. The newer version stays, and reaches that host too."""

        def is_possible(site: str, item: Item) -> bool:
            is_one_artifact = item.kind.shape is Shape.FILE or item.kind.is_archive
            is_reader = site != SHARED and item.kind.is_wanted_on(site)
            return (
                self._is_settled(item) and is_one_artifact and is_reader and self.history.spreads_deletion(site, item)
            )

        site, item = self.history.choose(is_possible)
        worker = self._other_writer(item, site)
        if worker is None or item.is_copied or len(self.cluster.down) > 1:
            raise NoCandidateError
        self.journal.note(f"{site} gets SIGTERM")
        self.cluster.stop(site, is_graceful=True)
        self.history.write(worker, item)
        self.history.flush(worker)
        with self.cluster.paused():
            self.history.start(site)
            self.journal.note(f"{site} is cut off, and deletes its older {item.path}", item.path)
            self.history.delete_locally(site, item)
            self.journal.expect_none(lambda: self.history.still_listed(site, item))
        item.changed_by.append(site)

    def evaluate(self) -> None:
        """A consumer adds a result to a directory, and the writer then rotates its own directory away."""

        def is_possible(site: str, item: Item) -> bool:
            is_rotated = item.writer not in self.cluster.rentals and self.cluster.gets_events(item.writer)
            is_foreign = item.kind.name == "candidates" and site != item.writer and not item.is_copied
            return self._is_settled(item) and is_foreign and is_rotated and self.history.spreads_deletion(site, item)

        site, item = self.history.choose(is_possible)
        hosts = self.cluster.running_on(item.writer)
        before = self.cluster.digests_of(hosts[0], item)
        self.journal.note(f"{site} adds a result to {item.path}", item.path)
        self.history.apply(site, Programs.write_in_place, f"{item.path}/result.dat", self.random.randbytes(200))
        unaware = [Difference(host, item.path, "lacks the result") for host in hosts]
        self.journal.expect_none(
            lambda: [each for each in unaware if self.cluster.digests_of(each.site, item) == before]
        )
        self.journal.note(f"{item.writer} deletes {item.path}", item.path)
        self.history.delete_locally(item.writer, item)
        item.changed_by.append(site)
        self.history.note_deleted(item.writer, item)

    def undelete(self) -> None:
        """A site deletes an item by mistake, and the learner restores it once the deletion has spread."""

        def is_possible(site: str, item: Item) -> bool:
            is_one_artifact = item.kind.shape is Shape.FILE or item.kind.is_archive
            has_only_these_files = is_one_artifact or not item.was_replaced  # a prefix restores earlier deletions too
            return self._is_settled(item) and has_only_these_files and self.history.spreads_deletion(site, item)

        if "learner" in self.cluster.down:
            raise NoCandidateError
        site, item = self.history.choose(is_possible)
        self.journal.note(f"{site} deletes {item.path} by mistake", item.path)
        self.history.delete_locally(site, item)
        running = SITE_OF.keys() - self.cluster.down
        self.journal.expect_none(lambda: [each for host in running for each in self.history.still_listed(host, item)])
        self.journal.expect_none(
            lambda: self.reference.compare("learner", {}, self.reference.found("learner", item.path))
        )
        self.journal.note(f"learner runs spore undelete {pattern_of(item)}", item.path)
        self.cluster.fleet.spore("learner", "undelete", pattern_of(item))
        item.written_at = time.time()
        item.is_copied = True  # the file of a host that was down stays its own
        item.changed_by.append(site)
        self.history.note_written("learner", item)
