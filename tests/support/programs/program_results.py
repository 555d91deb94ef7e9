"""Reads the files of OpenMM, GROMACS, SpeechBrain and Optuna, and compares them with those of an uninterrupted run.

A function that reads a step raises ValueError or OSError if the save is incomplete.
"""

from __future__ import annotations

import re
import sqlite3
import struct
import subprocess
import sys
import zipfile
from collections.abc import Iterable
from contextlib import closing
from pathlib import Path

GMX = Path(sys.prefix, "programs/bin/gmx")
DCD_HEADER_BYTES = 276  # openmm/app/dcdfile.py
SPEECHBRAIN_FILES = ("CKPT.yaml", "counter.ckpt", "model.ckpt", "brain.ckpt", "dataloader-TRAIN.ckpt", "optimizer.ckpt")


def without_repeats(records: Iterable[bytes]) -> list[bytes]:
    """On any disk, a program that appends repeats the records that it wrote after its last save."""
    return list(dict.fromkeys(records))


def assert_same_lines(path: Path, bare: Path) -> None:
    assert without_repeats(path.read_bytes().splitlines()) == bare.read_bytes().splitlines()


def openmm_step(path: Path) -> int:
    content = path.read_bytes()
    start = content.index(b"Reference") + len(b"Reference")
    _particles, _parameters, _version, _time, step = struct.unpack_from("<iiidq", content, start)
    return step


def dcd_frames(path: Path) -> tuple[int, list[bytes]]:
    """Return the number of frames that the header announces, and the frames."""
    content = path.read_bytes()
    (announced,) = struct.unpack_from("<i", content, 8)
    (atoms,) = struct.unpack_from("<i", content, DCD_HEADER_BYTES - 8)
    size = 3 * (4 * atoms + 8)
    return announced, [content[start : start + size] for start in range(DCD_HEADER_BYTES, len(content), size)]


def compare_openmm(outputs: Path, bare: Path, interruptions: int) -> None:
    assert (outputs / "final.xml").read_text() == (bare / "final.xml").read_text()
    assert_same_lines(outputs / "energies.csv", bare / "energies.csv")
    announced, frames = dcd_frames(outputs / "trajectory.dcd")
    _, bare_frames = dcd_frames(bare / "trajectory.dcd")
    assert without_repeats(frames) == bare_frames
    assert 0 <= announced - len(frames) <= interruptions  # OpenMM updates the header before it writes the frame


def gromacs_dump(option: str, path: Path) -> str:
    return subprocess.run([GMX, "dump", option, path], capture_output=True, text=True, check=False).stdout


def gromacs_step(path: Path) -> int:
    (step,) = re.findall(r"^step = (\d+)", gromacs_dump("-cp", path), re.MULTILINE)
    return int(step)


def gromacs_energies(path: Path) -> dict[int, str]:
    frames = re.findall(r" step: +(\d+).*?Total Energy +(\S+)", gromacs_dump("-e", path), re.DOTALL)
    assert frames
    return {int(step): energy for step, energy in frames}


def compare_gromacs(outputs: Path, bare: Path, interruptions: int) -> None:
    for name in ("md.gro", "md.trr", "md.xtc"):
        assert (outputs / name).read_bytes() == (bare / name).read_bytes(), name
    # GROMACS also writes the energies of the step at which SIGTERM stops it.
    assert gromacs_energies(outputs / "md.edr").items() >= gromacs_energies(bare / "md.edr").items()
    assert (outputs / "md.log").read_text().count("Restarting from checkpoint, appending") == interruptions


def speechbrain_epoch(path: Path) -> int:
    if not all((path / name).exists() for name in SPEECHBRAIN_FILES) or not zipfile.is_zipfile(path / "optimizer.ckpt"):
        raise ValueError(f"{path} is incomplete")
    return int((path / "counter.ckpt").read_text())


def speechbrain_is_saving(outputs: Path) -> bool:
    """Whether a directory that SpeechBrain would try to load still lacks its last file."""
    return any(not (path / "optimizer.ckpt").exists() for path in outputs.glob("save/CKPT+*"))


def compare_speechbrain(outputs: Path, bare: Path, interruptions: int) -> None:
    assert (outputs / "weights.txt").read_text() == (bare / "weights.txt").read_text()
    assert_same_lines(outputs / "train_log.txt", bare / "train_log.txt")
    kept = sorted(map(speechbrain_epoch, (outputs / "save").iterdir()))
    assert kept == sorted(map(speechbrain_epoch, (bare / "save").iterdir()))


def query_copy(path: Path, query: str) -> list[tuple]:
    """Query a copy of a database, so that the test neither locks the database nor rolls its journal back."""
    content = path.read_bytes()
    if not content:
        raise ValueError(f"{path} is empty")
    with closing(sqlite3.connect(":memory:")) as database:
        try:
            database.deserialize(content)
            return database.execute(query).fetchall()
        except sqlite3.DatabaseError as error:
            raise ValueError(f"{path} is incomplete") from error


def optuna_trial_count(path: Path) -> int:
    return len(query_copy(path, "SELECT number FROM trials"))


def optuna_trial_has_saved(outputs: Path) -> bool:
    """Whether the newest checkpoint is that of an unfinished trial, which the next trial must not inherit."""
    newest = max(outputs.glob("trial/*/trainer_state.json"), key=lambda path: path.stat().st_mtime)
    return newest.parent.name == "checkpoint-10"


def compare_optuna(outputs: Path, bare: Path, interruptions: int) -> None:
    """On any disk, Optuna abandons an interrupted trial. Each other trial must have exactly its own loss."""
    tables = "trials JOIN trial_params USING (trial_id) JOIN trial_values USING (trial_id)"
    query = f"SELECT number, param_value, value FROM {tables} WHERE state = 'COMPLETE'"
    trials = set(query_copy(outputs / "study.db", query))
    bare_trials = set(query_copy(bare / "study.db", query))
    assert trials <= bare_trials
    assert len(bare_trials - trials) <= interruptions
    assert query_copy(outputs / "study.db", "PRAGMA integrity_check") == [("ok",)]
