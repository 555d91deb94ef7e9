"""The plain directory, and its comparison with each site's root. Imports nothing from the product."""

import re
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from tests.stress.comparison.layout import EXPIRING_KINDS, EXPIRY_SECONDS, SITES, Kind, kind_of
from tests.stress.comparison.listing import Listing, is_within, read_listing
from tests.stress.comparison.programs import Programs
from tests.stress.comparison.sites import Site

_RESET_LABEL = re.compile(r"~\d{8}T\d{6}Z(?=\.db$)")


@dataclass(slots=True)
class Item:
    """A file, directory, database or log that the programs have created at some time."""

    path: str
    writer: str
    written_at: float = 0.0
    exists: bool = False
    creations: int = 0
    was_replaced: bool = False  # it was written more than once
    is_copied: bool = False  # several sites had it before their first scan, so none can tell whose own file it is
    changed_by: list[str] = field(default_factory=list)  # a site for each change since the last comparison
    cleaned_up_on: set[str] = field(default_factory=set)  # these sites have deleted only their own copy
    original: Listing = field(default_factory=dict)  # the content that the writer may keep after a deletion

    @property
    def kind(self) -> Kind:
        return kind_of(self.path)

    @property
    def is_expired(self) -> bool:
        return self.kind in EXPIRING_KINDS and time.time() >= int(self.written_at) + EXPIRY_SECONDS

    def is_merely_held_on(self, site: str) -> bool:
        """Such a site may have any version of an existing artifact, or none."""
        return site != self.writer and not self.kind.is_wanted_on(site)


@dataclass(frozen=True, slots=True)
class Difference:
    site: str
    path: str
    what: str

    def __str__(self) -> str:
        return f"{self.site}: {self.path} {self.what}"


class Reference:
    """Knows what the programs did, and lists how the sites differ from the plain directory."""

    def __init__(self, plain: Path, sites: Mapping[str, Site]) -> None:
        self.plain = Programs(plain)
        self.sites = sites
        self.items: dict[str, Item] = {}

    def close(self) -> None:
        for programs in (self.plain, *self.sites.values()):
            programs.close_all()

    def expected(self, only: str = "") -> Listing:
        return read_listing(self.plain.root, self.items, only)

    def found(self, site: str, only: str = "") -> Listing:
        originals = {item.path for item in self.items.values() if item.writer == site}
        return self.sites[site].listing(originals, only)

    def item_of(self, path: str) -> Item | None:
        return next((item for item in self.items.values() if is_within(path, item.path)), None)

    def delete(self, item: Item, spares_original: bool = False) -> None:
        item.original = self.expected(item.path) if spares_original else {}
        item.exists = False
        self.plain.delete(item.path)
        for site in self.sites.values():
            site.unfollow(item.path)

    def follow(self, log: Item) -> None:
        with (self.plain.root / log.path).open("rb") as file:
            first_line = file.readline()
        for site in filter(log.kind.is_wanted_on, SITES):
            self.sites[site].follow(log.path, first_line)

    def read_logs(self) -> None:
        for site in self.sites.values():
            site.read_logs()

    def differences(self) -> list[Difference]:
        expected = self.expected()
        differences = [each for site in SITES for each in self.compare(site, expected, self.found(site))]
        for site in SITES:
            for path, read in self.sites[site].followed().items():
                if read != expected[path]:
                    differences.append(Difference(site, path, f"gave its follower {read}, not {expected[path]}"))
        return differences

    def compare(self, site: str, expected: Listing, found: Listing) -> Iterator[Difference]:
        for path, content in found.items():
            if path not in expected and not self._may_remain(site, path, content):
                yield Difference(site, path, f"is extra, with {content}")
        for path, content in expected.items():
            item = self.item_of(path)
            assert item is not None
            if item.is_merely_held_on(site):
                continue
            may_lack = site in item.cleaned_up_on or (item.is_expired and site != item.writer)
            if path not in found and not may_lack:
                yield Difference(site, path, "is missing")
            elif found.get(path, content) != content:
                yield Difference(site, path, f"is different: it has {found[path]}, not {content}")

    def _may_remain(self, site: str, path: str, content: str) -> bool:
        """Whether a file is a holder's older version, a spared original, or a database before its reset."""
        if item := self.item_of(path):
            is_in_older_version = item.exists and item.kind.is_archive and item.is_merely_held_on(site)
            return is_in_older_version or (site == item.writer and item.original.get(path) == content)
        database = self.items.get(_RESET_LABEL.sub("", path))
        return database is not None and database.creations > 1
