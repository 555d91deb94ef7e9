"""Tables of the real h5py, LMDB and DuckDB, which a player keeps open and flushes after each row."""

from __future__ import annotations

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
