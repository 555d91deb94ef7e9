"""Finds out whether a process may have passed on its random numbers before its first training call.

Such a process must not get its seed again, or it would write the same games twice. Python's audit events
(`sys.addaudithook`) show its files and workers. A walk of the run's directories finds the files of C libraries.
"""

from __future__ import annotations

import fcntl
import gc
import io
import os
import re
import sys
from collections.abc import Iterator
from contextlib import suppress
from functools import cache, partial
from importlib import import_module
from itertools import chain, compress
from operator import is_
from typing import Any

from . import randomness, sources
from .attempt import attempt_file, run_directories
from .identity import callers

WORKERS = "has started workers"

_EVENTS = frozenset(("open", "os.rename", "sqlite3.connect", "os.fork", "os.system", "subprocess.Popen"))
# Caches, trackers, logs, settings, code and checkpoints.
_NOT_DATA = re.compile(
    r"cache[-/]|__pycache__|-packages/|torchinductor|wandb/|mlruns/|mlflow|tfevents|checkpoint-[0-9]|(^|/)\.[^./]"
    r"|(?<![a-z])(config|args|arguments|h?params|settings|metrics|loss(es)?|tokenizer|vocab|stdout)(?![a-z])[^/]*$"
    r"|(?<![a-z])logs?(?![a-z]).*\.(txt|csv)$|(^|/)log(\.\w+)?$|\.(log|out|err|ya?ml|toml|py|md|lock|pid|ckpt)$"
)
# The functions of libraries that write no new data.
_COPIER = re.compile(r"download|urlretrieve|extract|copyfile|load_dataset|_pretrained")
_QUERY = re.compile(r"b?\W*(/bin/sh', '-c', ')?(git|nvidia-smi)\b[^;&|]*")  # whose numbers are no seeds
_POOL = re.compile(r"/(joblib|ray|torch/multiprocessing)/")


@cache
def watch() -> None:
    """Follow this process and its forks. A hook cannot be removed, so it returns quickly."""

    def hook(event: str, arguments: tuple[Any, ...], events: frozenset[str] = _EVENTS) -> None:
        if event in events and (process := randomness.process) and not (process.call_count or process.objection):
            with suppress(Exception):
                _note(process, event, arguments)

    sys.addaudithook(hook)
    if randomness.process is not None and "multiprocessing" in sys.modules:
        randomness.process.has_workers = bool(sys.modules["multiprocessing"].active_children())


def _note(process: randomness.Process, event: str, arguments: tuple[Any, ...]) -> None:
    _observe(process, process.last_written)
    objection = ""
    if event in ("os.system", "subprocess.Popen"):
        words, variables = (arguments[0], None) if event == "os.system" else (arguments[1], arguments[3])
        may_get_seed = variables or re.search(r"\b[0-9]+\b", str(words))  # unlike `pip freeze`
        objection = WORKERS if may_get_seed and not _QUERY.fullmatch(str(words)) and _is_users_call() else ""
    elif event == "os.fork" or next(callers()).f_code.co_name == "_launch":  # multiprocessing/popen_spawn_posix.py
        objection = WORKERS if _is_users_call() else ""
        process.has_workers |= bool(objection)
    elif event != "open" or arguments[2] & os.O_ACCMODE:
        path = os.path.realpath(os.fsdecode(arguments[1] if event == "os.rename" else arguments[0]))
        if _is_copy_or_log():
            process.excused.add(path)
        elif _is_data(path):
            process.written.setdefault(path, _signature(path))
            process.last_written = path
            if process.is_untouched and event == "open" and arguments[1]:  # `os.open` has no mode
                _observe_close(process, path)
            if event != "sqlite3.connect":  # which may only read
                process.opened.add(path)
                objection = f"has written {path}"
    if objection and not process.is_untouched:
        import_module(f"{__package__}.seeds").withdraw(process, objection)


def _observe(process: randomness.Process, path: str) -> None:
    """If the process has drawn nothing yet, note that a file has no random numbers so far."""
    with suppress(Exception):
        process.observe()
        if process.is_untouched and path:
            process.written[path] = _signature(path)


def _observe_close(process: randomness.Process, path: str) -> None:
    """Observe the close of the file that is being opened, as the first draw may follow without any event.

    Its `FileIO` exists already, but has no name yet. `close` calls its `flush`, which otherwise does nothing.
    """
    for generation in range(3) if gc.isenabled() else ():  # or the youngest would have all objects
        for each in _raw_files(generation):
            if not vars(each):
                vars(each)["flush"] = partial(_observe, process, path)
                return


def _raw_files(generation: int) -> list[Any]:
    """List a generation's `FileIO` objects in one call that runs no Python code, and thus no other thread.

    A thread that finishes a tuple gets a SystemError while `objects` refers to it (`_PyTuple_Resize` in CPython).
    """
    objects: list[Any] = []
    collect = map(objects.extend, map(gc.get_objects, [generation]))
    select = compress(objects, map(partial(is_, io.FileIO), map(type, objects)))
    release = map(list.clear, [objects])
    return list(filter(None, chain(collect, select, release)))


def _is_users_call() -> bool:
    """Whether the script starts this process, unlike a data loader, a tracker or a launcher of ranks."""
    for frame in callers():
        file = frame.f_code.co_filename
        if sources.is_users(file) or file == "<string>":
            return True
        if "-packages/" in file and not _POOL.search(file):
            return False
    return False


def _is_copy_or_log() -> bool:
    codes = [frame.f_code for frame in callers() if not sources.is_users(frame.f_code.co_filename)]
    return any(_COPIER.search(each.co_name) or "/logging/" in each.co_filename for each in codes)


def _is_data(path: str) -> bool:
    """Judge a file by the part of its path that the script has chosen."""
    if path.startswith(f"{attempt_file('')}/") or os.path.isdir(path):
        return False
    for directory in (*map(str, run_directories()), os.getcwd()):
        if path.startswith(f"{directory}/"):
            return not _NOT_DATA.search(os.path.relpath(path, directory))
    is_temporary = any(frame.f_globals.get("__name__") == "tempfile" for frame in callers())
    return not (is_temporary or path.startswith(("/dev/", "/proc/")) or _NOT_DATA.search(os.path.relpath(path)))


def _signature(path: str) -> tuple[int, int]:
    with suppress(OSError):
        status = os.stat(path)
        return status.st_size, status.st_mtime_ns
    return 0, 0


def _files(process: randomness.Process) -> Iterator[str]:
    for path in list(process.written):
        yield from (path, f"{path}-wal")
    for directory in run_directories():
        for parent, _, names in os.walk(directory):
            yield from (os.path.join(parent, name) for name in names)


def objection_at_call(process: randomness.Process) -> str:
    """Return how numbers may have reached workers or files that the process had before it drew any, or ""."""
    if process.is_untouched:
        return ""
    if process.has_workers and import_module("multiprocessing").active_children():
        return WORKERS
    for descriptor in os.listdir("/proc/self/fd"):
        with suppress(OSError):
            path = os.readlink(f"/proc/self/fd/{descriptor}")
            if path in process.opened and fcntl.fcntl(int(descriptor), fcntl.F_GETFL) & os.O_ACCMODE:
                return f"has written {path}"
    excused = process.excused | {os.path.realpath(f"/proc/self/fd/{each}") for each in (1, 2)}
    for path in _files(process):
        size, time_ns = _signature(path)
        is_changed = time_ns >= process.untouched_ns and (size, time_ns) != process.written.get(path)
        if size and is_changed and path not in excused and _is_data(path):
            return f"has written {path}"
    return ""
