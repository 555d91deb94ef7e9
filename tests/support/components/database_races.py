"""Disturbs the reader of a live database, and counts the database's rows."""

import os
import random
import sqlite3
import threading
import time
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from tests.support.lengths import scaled

SNAPSHOTS = scaled(2000)
LENGTHS = pytest.mark.parametrize(
    "snapshots",
    [5, pytest.param(SNAPSHOTS, marks=[pytest.mark.soak, pytest.mark.timeout(7_200)])],
    ids=["short", "long"],
)
COUNT = "SELECT count(*) FROM games"


def disturbed(function, database, kill_chance):
    def call(*arguments, **options):
        chance = random.random()
        if chance < kill_chance and threading.current_thread() is threading.main_thread():
            database.kill_writer()
            database.restart_writer()
        elif chance < 0.02:
            time.sleep(random.choice((0.001, 0.005, 0.03)) * random.random())
        return function(*arguments, **options)

    return call


@contextmanager
def disturbances(database, snapshots):
    with pytest.MonkeyPatch.context() as patch:
        for name in ("open", "pread", "fstat", "lstat"):
            patch.setattr(os, name, disturbed(getattr(os, name), database, max(0.0002, 0.01 / snapshots)))
        yield


def rows_in_main_file(path: Path) -> int:
    with closing(sqlite3.connect(f"file://{path}?immutable=1", uri=True)) as database:
        try:
            return database.execute(COUNT).fetchone()[0]
        except sqlite3.DatabaseError:  # during a checkpoint
            return -1
