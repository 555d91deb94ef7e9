"""Mutants for the root's catalog and the reader."""

from __future__ import annotations

from mutant import CORRUPTING, LOSING, Mutant

_CATALOG, _STORE, _KEEPER = "node/reader/catalog.py", "node/reader/store.py", "node/agent/catalog.py"
_TESTS, _AGENTS = "tests/node/reader/test_catalog.py", "tests/e2e/test_root_catalog.py"

READER_MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        CORRUPTING,
        "applies a damaged line of the catalog",
        _CATALOG,
        "int(checksum, 16) != zlib.crc32(text)",
        "False",
        _TESTS,
    ),
    Mutant(
        LOSING, "lets an older line of the catalog win", _CATALOG, "serial < self.serials.get(key, 0)", "False", _TESTS
    ),
    Mutant(CORRUPTING, "trusts a file that the catalog names", _STORE, "= copy.is_intact()", "= True", _TESTS),
    Mutant(
        LOSING,
        "leaves existing data out of the catalog",
        _KEEPER,
        "self._entries_of(Batch(Rows(records)))",
        "()",
        _AGENTS,
    ),
)
