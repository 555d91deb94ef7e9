"""Hashes each of the user's source files when Python loads it, because it may be edited while the old code runs."""

from __future__ import annotations

import os
import sys
from binascii import crc32
from contextlib import suppress
from importlib.machinery import SourceFileLoader

_BASE = os.path.realpath("/proc/self/cwd")  # at the start; names are relative to it, so that a project may move
_WORKERS_LIST = os.environ.get("SPORE_CHECKPOINTS_FILE", f"{os.devnull}/") + ".sources-"  # and their parent's pid
_checksums: dict[str, int | None] = {}


def is_users(file: str) -> bool:
    """Whether a source file is neither installed nor part of Python or spore. Those may differ between machines."""
    return not (file.startswith(("<", os.path.dirname(os.__file__), os.path.dirname(__file__))) or "-packages/" in file)


def record() -> None:
    """Note the command line's scripts, and all later imports (`SourceLoader.get_code` in importlib stats each one)."""
    original = SourceFileLoader.path_stats

    def path_stats(self: SourceFileLoader, path: str) -> object:
        note(path)
        return original(self, path)

    SourceFileLoader.path_stats = path_stats  # type: ignore[assignment, method-assign]
    for word in sys.argv:
        if word.endswith(".py"):
            note(word.rpartition("=")[2])


def note(file: str) -> None:
    """Note a file of the user's. A worker process, which may be the only one to import it, also tells its parent."""
    with suppress(Exception):
        if is_users(file) and os.path.isfile(file):
            name = os.path.relpath(file, _BASE)
            if name in _checksums:
                return
            _checksums[name] = _checksum(name)
            _note_executed(file)
            with open(f"{_WORKERS_LIST}{sys.modules['multiprocessing'].parent_process().pid}", "a") as names:
                names.write(f"{os.path.abspath(file)}\n")


def _note_executed(file: str) -> None:
    """If a file runs code without importing it, note the Python files that it names."""
    with open(file, errors="replace") as source:
        text = source.read()
    if "exec(" in text or "run_path(" in text:
        for word in text.replace("'", '"').split('"'):
            if word.endswith(".py"):
                note(word)
                note(os.path.join(os.path.dirname(file), word))


def _checksum(name: str) -> int | None:
    with suppress(OSError), open(os.path.normpath(os.path.join(_BASE, name)), "rb") as file:
        return crc32(file.read())
    return None


def loaded() -> dict[str, int | None]:
    """Return the checksums of the files that this process and its workers have loaded so far."""
    note(getattr(sys.modules["__main__"], "__file__", ""))  # a spawned process runs it without an import
    with suppress(OSError), open(f"{_WORKERS_LIST}{os.getpid()}") as names:
        for file in set(names):
            note(file.rstrip("\n"))
    return dict(_checksums)


def edited(saved: dict[str, int | None]) -> list[str]:
    """Name the files of a checkpoint that differ now. A file may have moved, or be imported only during training."""
    moved: dict[str, list[int | None]] = {}
    for name in loaded().keys() - saved.keys():
        moved.setdefault(os.path.basename(name), []).append(_checksums[name])
    current = {name: moved.get(os.path.basename(name)) or [_checksum(name)] for name in saved.keys() - _checksums}
    return [name for name in sorted(saved) if saved[name] not in (current.get(name) or [_checksums[name]])]
