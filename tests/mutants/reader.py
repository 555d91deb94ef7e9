"""Mutants for the root's catalog and the reader."""

from mutant import Mutant, caught_by

HEADING = "The reader"

_CATALOG, _STORE, _KEEPER = "node/reader/catalog.py", "node/reader/store.py", "node/agent/recovery/catalog.py"
_TESTS, _AGENTS = "tests/node/reader/test_catalog.py", "tests/e2e/recovery/test_root_catalog.py"

READER_MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        HEADING,
        "applies a damaged line of the catalog",
        _CATALOG,
        "int(checksum, 16) != zlib.crc32(text)",
        "False",
        _TESTS,
    ),
    Mutant(
        HEADING, "lets an older line of the catalog win", _CATALOG, "serial < self.serials.get(key, 0)", "False", _TESTS
    ),
    Mutant(HEADING, "trusts a file that the catalog names", _STORE, "= copy.is_intact()", "= True", _TESTS),
    Mutant(
        HEADING,
        "leaves existing data out of the catalog",
        _KEEPER,
        "self._entries_of([Batch(Rows(records))])",
        "()",
        _AGENTS,
    ),
)

LOCATION_MUTANTS = caught_by(
    HEADING,
    "tests/node/reader/test_catalog.py",
    "node/reader",
    ("follows a path out of the root", "store", ' or not NOT_PARTS.isdisjoint(path.removesuffix("/").split("/"))', ""),
)

STORE_MUTANTS = caught_by(
    HEADING,
    "tests/node/reader/test_reader_store.py",
    "node",
    (
        "tries only the first copy",
        "reader/store",
        "for copy in self.copies(digest):",
        "for copy in self.copies(digest)[:1]:",
    ),
    ("ignores the content in the trash", "reader/store", "(*PRIVATE_FOLDERS, *SPARE_FOLDERS)", "PRIVATE_FOLDERS"),
    ("reads one copy of the catalog", "reader/catalog", "in copies_of(root, name):", "in copies_of(root, name)[:1]:"),
    ("hides a gap in the catalog", "reader/store", "if journal.has_lost_lines:", "if False:"),
    (
        "takes a backup's retired snapshot for a kept one",
        "reader/store",
        'os.path.exists(f"{path}{layout.REMOVED}")',
        "False",
    ),
    ("hides a damaged description", "commands/without_agent/view", "folder_of(name) in str(path)", "False"),
    ("overlooks an index without a record", "reader/store", "if folder in PRIVATE_FOLDERS:", "if False:"),
    (
        "hides a newer snapshot without a name",
        "commands/without_agent/view",
        "all(known.hlc < index.hlc for known in snapshots)",
        "False",
    ),
    ("restores a deleted version", "commands/without_agent/view", "    break\n", "    continue\n"),
    ("restores the oldest version", "commands/without_agent/view", ", reverse=True", ""),
    ("restores into the store", "commands/without_agent/view", " or real.is_relative_to(root / OWN_FOLDER)", ""),
    (
        "calls a damaged version whole",
        "commands/without_agent/check",
        "store.reader.intact(record.digest)",
        "store.reader.copies(record.digest)",
    ),
    ("salvages a damaged file", "commands/without_agent/salvage", "    path.unlink()\n", ""),
)
