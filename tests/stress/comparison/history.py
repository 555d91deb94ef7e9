"""Draws the users' actions from a seed, and applies each to a site and to the plain directory.

The choices depend only on the seed. Files arrive later than on a shared disk, so a site acts on another site's change
only after it has seen that change, except in `turns`. Nothing else waits for the agents, except a SIGKILL.
"""

import time
from collections.abc import Callable, Iterable
from random import Random
from string import ascii_lowercase
from typing import Any

from tests.stress.comparison.cluster import Cluster, pattern_of
from tests.stress.comparison.journal import Journal
from tests.stress.comparison.layout import KINDS, LASTING_KINDS, SITE_OF, SITES, Kind, Shape
from tests.stress.comparison.programs import Programs
from tests.stress.comparison.reference import Difference, Item, Reference

DAY_SECONDS = 86_400
OLD_DAYS = 30  # the argument of `rm --expire`
FLUSH_SECONDS = 30.0
DOWN_MAX = 2  # so that new files can still become durable
FILE_BYTES = (200, 200, 20_000, 20_000, 300_000, 1_500_000)
LARGE_BYTES = 9 << 20  # databases and logs are stored differently above 8 MiB
LARGE_ROW_BYTES = 20_000


class NoCandidateError(Exception):
    """No item or host is in the state that an action needs."""


class History:
    def __init__(self, random: Random, cluster: Cluster, reference: Reference, journal: Journal) -> None:
        self.random = random
        self.cluster = cluster
        self.reference = reference
        self.journal = journal
        self._contents = [b""]
        self._directories: list[dict[str, bytes]] = []
        self._deck: list[Callable[[], None]] = []
        self.more_actions: list[Callable[[], None]] = []  # see turns.py

    def step(self) -> None:
        """Take the next possible action from a shuffled deck, so that even a short history has all actions."""
        while True:
            if not self._deck:
                self._deck = [self.add, self.replace, self.extend, self.delete, self.move] * 3
                self._deck += [self.create_again, self.remove, self.stop_host] * 2
                self._deck += [self.clean_up, self.empty_holder, self.start_host, *self.more_actions]
                self.random.shuffle(self._deck)
            try:
                return self._deck.pop()()
            except NoCandidateError:
                continue

    # --- choices ---

    def choose(self, is_possible: Callable[[str, Item], object], exists: bool = True) -> tuple[str, Item]:
        """Choose a site and an item, and wait until the site has seen the item's last change."""
        items = [item for item in self.reference.items.values() if item.exists == exists and item.kind in LASTING_KINDS]
        pairs = [(site, item) for item in items for site in self.cluster.writers(item.kind) if self.can_see(site, item)]
        pairs = [pair for pair in pairs if is_possible(*pair)]
        if not pairs:
            raise NoCandidateError
        weights = [(1 + 2 * (site == item.writer)) * (1 + bool(item.changed_by)) for site, item in pairs]
        ((site, item),) = self.random.choices(pairs, weights)
        self.await_change(site, item)
        if item.exists and item.kind.propagates and site != item.writer:
            self.journal.expect_none(lambda: self._unwatched(site, item))
        return site, item

    def _unwatched(self, site: str, item: Item) -> list[Difference]:
        """On NFS, a replica is visible before this host's agent watches a directory that the other has created."""
        pid = self.cluster.nfs_watcher(site)
        if pid is None:
            return []
        has_many_artifacts = item.kind.shape is Shape.DIRECTORY and not item.kind.is_archive
        folders = self.reference.sites[site].unwatched(item.path, pid, has_many_artifacts)
        return [Difference(site, folder, "is not watched") for folder in folders]

    def can_see(self, site: str, item: Item) -> bool:
        """Whether a site can recognize an item's newest state. After two changes, an older state may look the same."""
        if site in item.cleaned_up_on or item.is_merely_held_on(site):
            return False
        if not item.changed_by or item.changed_by[-1] == site:
            return True
        if self.cluster.awaits_database_host(item):
            return False
        are_running = self.cluster.running_on(site) and self.cluster.running_on(item.changed_by[-1])
        return len(item.changed_by) == 1 and bool(are_running) and not item.original

    def await_change(self, site: str, item: Item) -> None:
        reference = self.reference
        expected = reference.expected(item.path)
        self.journal.expect_none(lambda: reference.compare(site, expected, reference.found(site, item.path)))

    def spreads_deletion(self, site: str, item: Item) -> bool:
        """A deletion spreads if an agent sees it. A rental may delete only what it wrote."""
        is_permitted = site == item.writer or site not in self.cluster.rentals
        return item.kind.propagates and is_permitted and self.cluster.gets_events(site)

    def new_item(self, site: str, kind: Kind, is_numbered: bool = True) -> Item:
        """Items that will expire have no number, because expiry keeps the newest of a numbered series."""
        name = "".join(self.random.choices(ascii_lowercase, k=6))
        if is_numbered and kind.name == "rollouts":
            name = f"step_{len(self.reference.items) // 10}/{name}"
        elif is_numbered and self.random.random() < 0.5:
            name = f"step_{len(self.reference.items):03}"
        item = Item(f"{kind.name}/{name}{kind.shape.value}", site)
        self.reference.items[item.path] = item
        return item

    def _content(self) -> bytes:
        """Return new, empty or recently used bytes."""
        if self.random.random() < 0.35:
            return self.random.choice([b"", *self._contents[-3:]])
        self._contents.append(self.random.randbytes(self.random.choice(FILE_BYTES)))
        return self._contents[-1]

    def _members(self) -> dict[str, bytes]:
        if self._directories and self.random.random() < 0.25:
            return self.random.choice(self._directories[-3:])
        names = self.random.sample(["a.dat", "b.dat", "c.dat", "inner/d.dat"], self.random.randint(2, 4))
        self._directories.append({name: self._content() for name in names})
        return self._directories[-1]

    def _rows(self, shape: Shape) -> list[bytes]:
        if self.random.random() < 0.06:
            size = LARGE_ROW_BYTES // 2 if shape is Shape.LOG else LARGE_ROW_BYTES  # a log has hexadecimal digits
            return [self.random.randbytes(size) for _ in range(LARGE_BYTES // LARGE_ROW_BYTES)]
        return [self.random.randbytes(500) for _ in range(self.random.choice([1, 5, 150]))]

    # --- writes ---

    def apply(self, site: str, operation: Callable[..., None], *arguments: Any) -> None:
        for programs in (self.reference.sites[site], self.reference.plain):
            getattr(programs, operation.__name__)(*arguments)  # a site may be a proxy

    def write(self, site: str, item: Item) -> None:
        path = item.path
        shape = item.kind.shape
        before = self.reference.expected(path)
        item.written_at = time.time()
        if shape is Shape.FILE:
            is_in_place = site == item.writer and self.random.random() < 0.3
            how = "in place" if is_in_place else "by rename"
            self.apply(
                site, Programs.write_in_place if is_in_place else Programs.write_by_rename, path, self._content()
            )
        elif shape is Shape.DIRECTORY:
            how = "by rename"
            self.apply(site, Programs.write_directory, path, self._members())
        elif shape is Shape.DATABASE:
            mode = self.random.choice(["WAL", "WAL", "DELETE"])
            how = "by a commit" if item.exists else f"in {mode} mode"
            self.apply(site, Programs.commit, path, self._rows(shape), mode)
        else:
            how = "by appending"
            self.apply(site, Programs.append, path, self._rows(shape))
        if item.kind.is_live and self.random.random() < 0.3:
            how += ", and closes it"
            self.apply(site, Programs.close, path)
        after = self.reference.expected(path)
        contents = ", ".join(f"{name.removeprefix(path)} {content}".strip() for name, content in after.items())
        self.journal.note(f"{site} writes {path} {how}: {contents}", path)
        self.note_written(site, item)
        if after == before:
            item.changed_by.append(site)  # no other site can see this change
        else:
            item.cleaned_up_on.clear()

    def note_written(self, site: str, item: Item) -> None:
        item.was_replaced = item.creations > 0
        if not item.exists:
            item.is_copied = False
            item.creations += 1
            if item.kind.shape is Shape.LOG:
                self.reference.follow(item)
        item.exists = True
        item.original = {}
        item.writer = site
        item.changed_by.append(site)

    def add_unnumbered(self, site: str, kind: Kind, age_days: int = 0) -> Item:
        item = self.new_item(site, kind, is_numbered=False)
        self.write(site, item)
        if age_days:
            item.written_at -= age_days * DAY_SECONDS
            self.apply(site, Programs.close, item.path)
            self.apply(site, Programs.backdate, item.path, item.written_at)
            self.journal.note(f"{item.path} is closed, and {age_days} days old", item.path)
        return item

    def add(self) -> None:
        kind = self.random.choice(LASTING_KINDS)
        writers = self.cluster.writers(kind)
        for site in self.random.sample(writers, min(3, len(writers)) if kind.name == "rollouts" else 1):
            self.write(site, self.new_item(site, kind))

    def replace(self) -> None:
        def is_possible(site: str, item: Item) -> bool:
            kind = item.kind
            deletes_artifacts = kind.shape is Shape.DIRECTORY and not kind.is_archive
            if kind.is_live or (deletes_artifacts and not self.cluster.gets_events(site)):
                return False
            return kind.has_handover or (site == item.writer and not item.is_copied)

        self.write(*self.choose(is_possible))

    def extend(self) -> None:
        for _ in range(2):
            self.write(*self.choose(lambda site, item: item.kind.is_live and site == item.writer))

    def create_again(self) -> None:
        def is_possible(site: str, item: Item) -> bool:
            return site == item.writer or not (item.kind.is_per_node or item.original)

        site, item = self.choose(is_possible, exists=False)
        if item.is_copied and not item.kind.has_handover:  # before its tombstone, this would replace other users' files
            for host in self.cluster.running_on(site):
                self.journal.expect_none(lambda host=host: self.still_listed(host, item))
        if item.original:
            self.reference.sites[site].delete(item.path)
        self.write(site, item)

    # --- deletions ---

    def still_listed(self, host: str, item: Item) -> list[Difference]:
        return [
            Difference(host, name, "was deleted, and is still listed") for name in self.cluster.names_of(host, item)
        ]

    def note_deleted(self, site: str, item: Item, by_command: bool = False) -> None:
        """spore leaves a database or log on its writer, unless the writer's own program deletes it."""
        self.reference.delete(item, spares_original=item.kind.is_live and (by_command or site != item.writer))
        item.changed_by.append(site)

    def delete_locally(self, site: str, item: Item, pause_seconds: float = 0.0) -> None:
        self.reference.sites[site].delete_own_copy(item.path, pause_seconds)

    def flush(self, site: str) -> None:
        for host in self.cluster.running_on(site):
            self.cluster.fleet_of(host).ask(host, "flush", deadline_seconds=FLUSH_SECONDS)

    def _await_own_version(self, site: str, item: Item) -> None:
        """A rental may not delete another host's version, so its agent must have recorded its own."""
        if site in self.cluster.rentals and item.kind.has_handover:
            self.flush(site)

    def delete(self) -> None:
        site, item = self.choose(self.spreads_deletion)
        self._await_own_version(site, item)
        self.journal.note(f"{site} deletes {item.path}", item.path)
        self.delete_locally(site, item, self.random.choice([0, 0.05]))
        self.note_deleted(site, item)

    def move(self) -> None:
        def is_possible(site: str, item: Item) -> bool:
            is_movable = site == item.writer or not (item.kind.is_live or item.kind.is_per_node)
            may_write = not item.kind.is_archive or site in self.cluster.writers(KINDS["nets"])
            return is_movable and may_write and self.spreads_deletion(site, item)

        site, item = self.choose(is_possible)
        self._await_own_version(site, item)
        moved = self.new_item(site, KINDS["nets"] if item.kind.is_archive else item.kind)
        moved.written_at = time.time()  # the age of a name counts
        self.journal.note(f"{site} moves {item.path} to {moved.path}", item.path, moved.path)
        self.apply(site, Programs.move, item.path, moved.path)
        self.note_deleted(site, item)
        self.note_written(site, moved)

    def remove(self) -> None:
        """Run `spore rm` on a permanent host. It deletes only the versions that the host's agent knows."""

        def is_possible(site: str, item: Item) -> bool:
            return (
                site not in self.cluster.rentals and site not in item.changed_by and bool(self.cluster.running_on(site))
            )

        site, item = self.choose(is_possible)
        self._run_rm(site, [item], pattern_of(item))
        self.await_change(site, item)

    def remove_old(self) -> None:
        """Run `spore rm --expire` on all kinds. Call this after a comparison."""
        limit = time.time() - OLD_DAYS * DAY_SECONDS
        old = [item for item in self.reference.items.values() if item.exists and item.written_at < limit]
        site = self.random.choice([site for site in SITES if site not in self.cluster.rentals])
        self._run_rm(site, old, "*", "--expire", f"{OLD_DAYS}d")

    def _run_rm(self, site: str, items: Iterable[Item], *arguments: str) -> None:
        host = self.random.choice(self.cluster.running_on(site))
        paths = [] if "--expire" in arguments else [item.path for item in items]
        self.journal.note(f"{host} runs spore rm {' '.join(arguments)}", *paths)
        self.cluster.fleet_of(host).spore(host, "rm", *arguments, "--yes")
        for item in items:
            self.note_deleted(site, item, by_command=True)

    def clean_up(self) -> None:
        """A consumer deletes a replica of a kind whose deletions do not spread."""
        site, item = self.choose(lambda site, item: not item.kind.propagates and site != item.writer)
        self.journal.note(f"{site} deletes its replica of {item.path}", item.path)
        self.delete_locally(site, item)
        item.cleaned_up_on.add(site)

    def empty_holder(self) -> None:
        """A site deletes all files that it has neither written nor asked for."""
        site = self.random.choice(("holder", "actor"))
        self.journal.note(f"{site} deletes the copies that it merely holds")
        for item in self.reference.items.values():
            if item.is_merely_held_on(site) and site not in item.changed_by:
                self.delete_locally(site, item)

    # --- restarts ---

    def stop_host(self) -> None:
        if len(self.cluster.down) >= DOWN_MAX:
            raise NoCandidateError
        host = self.random.choice([host for host in SITE_OF if host not in self.cluster.down])
        is_graceful = self.random.random() < 0.5
        if not is_graceful:
            self.journal.expect_none(lambda: self._unnoticed_deletions(host))
        self.journal.note(f"{host} gets {'SIGTERM' if is_graceful else 'SIGKILL'}")
        self.cluster.stop(host, is_graceful)
        if self.random.random() < 0.3:
            self.start(host)

    def _unnoticed_deletions(self, host: str) -> Iterable[Difference]:
        """After a crash, an agent cannot tell such a deletion from a lost disk, and must not spread it."""
        for item in self.reference.items.values():
            if SITE_OF[host] not in item.changed_by:
                continue
            for name in self.cluster.names_of(host, item):
                path = name[name.rindex(item.path) :]
                if "~" not in path and not (self.reference.plain.root / path).exists():
                    yield Difference(host, path, "was deleted, and is still listed")

    def start_host(self) -> None:
        if not self.cluster.down:
            raise NoCandidateError
        self.start(self.random.choice(self.cluster.down))

    def start(self, *hosts: str) -> None:
        if hosts:
            self.journal.note(f"starting {', '.join(hosts)}")
            self.cluster.start(*hosts)
