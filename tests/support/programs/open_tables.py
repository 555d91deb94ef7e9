"""Tables of the real h5py, LMDB and DuckDB, which a player keeps open and flushes after each row.

    open_tables.py write TOP...   reads a count from each input line, adds so many rows to every table, and answers
    open_tables.py read TOP       prints, as JSON, which of the written rows each library finds

It runs in the training environment. Each library has a directory below each TOP.
"""

from __future__ import annotations

import json
import sys
from contextlib import ExitStack, closing
from pathlib import Path
from random import Random

import duckdb
import h5py
import lmdb
import numpy as np

ROW_BYTES = 2_000


def row(number: int) -> bytes:
    return Random(number).randbytes(ROW_BYTES)


class Hdf5Table:
    def __init__(self, folder: Path) -> None:
        self._file = h5py.File(folder / "games.h5", "w")
        self._rows = self._file.create_dataset("games", (0, ROW_BYTES), "u1", maxshape=(None, ROW_BYTES))

    def add(self, number: int) -> None:
        self._rows.resize(number + 1, axis=0)
        self._rows[number] = np.frombuffer(row(number), "u1")
        self._file.flush()

    def close(self) -> None:
        self._file.close()

    @staticmethod
    def read(folder: Path) -> list[bytes]:
        with h5py.File(folder / "games.h5", "r") as file:
            return [values.tobytes() for values in file["games"][:]]


class LmdbTable:
    def __init__(self, folder: Path) -> None:
        self._environment = lmdb.open(str(folder))

    def add(self, number: int) -> None:
        with self._environment.begin(write=True) as transaction:
            transaction.put(number.to_bytes(8), row(number))

    def close(self) -> None:
        self._environment.close()

    @staticmethod
    def read(folder: Path) -> list[bytes]:
        with lmdb.open(str(folder), readonly=True) as environment, environment.begin() as transaction:
            return [value for _, value in transaction.cursor()]


class DuckdbTable:
    """Its first rows are in the database, and its later rows only in the `.wal` file."""

    CHECKPOINT_ROW = 10

    def __init__(self, folder: Path) -> None:
        self._connection = duckdb.connect(folder / "games.duckdb")
        self._connection.execute("create table games (number integer, moves blob)")

    def add(self, number: int) -> None:
        self._connection.execute("insert into games values (?, ?)", (number, row(number)))
        if number == self.CHECKPOINT_ROW:
            self._connection.execute("checkpoint")

    def close(self) -> None:
        self._connection.close()

    @staticmethod
    def read(folder: Path) -> list[bytes]:
        with duckdb.connect(folder / "games.duckdb") as connection:
            return [moves for (moves,) in connection.execute("select moves from games order by number").fetchall()]


TABLES = {"hdf5": Hdf5Table, "lmdb": LmdbTable, "duckdb": DuckdbTable}


def write(tops: list[Path]) -> None:
    with ExitStack() as stack:
        tables = []
        for top in tops:
            for library, table in TABLES.items():
                (top / library).mkdir(parents=True)
                tables.append(stack.enter_context(closing(table(top / library))))
        written = 0
        for line in sys.stdin:
            for _ in range(int(line)):
                for table in tables:
                    table.add(written)
                written += 1
            print(written, flush=True)


def read(top: Path) -> dict[str, list[bool]]:
    """Return for each row of each table whether it has the bytes that were written at its position."""
    return {
        library: [found == row(number) for number, found in enumerate(table.read(top / library))]
        for library, table in TABLES.items()
    }


if __name__ == "__main__":
    if sys.argv[1] == "write":
        write([Path(top) for top in sys.argv[2:]])
    else:
        print(json.dumps(read(Path(sys.argv[2]))))
