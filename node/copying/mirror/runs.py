"""Selects the files for `spore send`: a path, or a sweep's files and wandb runs by the sweep's name.

The search locations are those of HPC Sweep Manager (sync/sweep_sync.py, sync/wandb_sync.py).
"""

import math
import os
import re
import stat
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from node.copying.mirror.endpoint.folder import joined
from node.copying.mirror.endpoint.tree import Tree
from node.copying.mirror.errors import MirrorError
from node.copying.mirror.plans import local_path
from node.saves.formats import log_records
from protocol.retention.versions.series import WHOLE_SHARE
from storage import presence
from storage.portable.walk import files_below, ignore_error, walk

SWEEPS, WANDB = "sweeps/outputs", "wandb"
RUN = re.compile(r"(?:offline-)?run-\d{8}_\d{6}-.+")
DESCRIPTIONS = ("wandb-metadata.json", "config.yaml", "wandb-config.yaml", "wandb-summary.json")
DESCRIPTION_BYTES = 1 << 20  # read per file; the run record is the second record of a log
LOG_HEAD_BYTES = 7
RUN_FIELD, GROUP_FIELDS, CONFIG_FIELD = 17, (6, 12), 4  # wandb_internal.proto: Record.run; run_group, sweep_id; config
_KEYS = r"(?:group|run_group|sweep|sweep_id|sweepId|sweep_name)"
VERSIONS = re.compile(r"(?:(?<=[:_.])v|(?<=_)version)(\d+)(?=\.\D|$)|(?<=:)latest(?=\.\D|$)")
SERIES = re.compile(rf"{VERSIONS.pattern}|(?<![a-z])(checkpoint|ckpt|step|epoch|iter)[-_=]?(\d+)(?=\.\D|$)")
OLDER = "it is not sent, because it has a newer version; pass --all-versions to send it"
TOO_DEEP = "it is not sent, because of the target's `max_depth`; pass its path to send it"
WEIGHTS = "it is not sent, because it is a checkpoint in a sweep's directory; pass its path to send it"


class SendGroup(NamedTuple):
    """A local directory from which `spore send` copies entries. `there` is their path in the remote project."""

    folder: Path
    there: str
    is_metadata: bool


def send_groups(words: Sequence[str], project: Path) -> dict[SendGroup, set[str]]:
    """Map paths and sweep names to the entries to send, by directory. Raises MirrorError for any other argument."""
    loads: dict[SendGroup, set[str]] = {}
    taken: dict[tuple[str, str], Path] = {}
    for word in words:
        found = [] if "/" in word or word in ("", ".", "..") else list(_sweep(word, project))
        path = Path(local_path(word))
        if found and presence.exists(path) and path.resolve() != found[0][0].resolve():
            raise MirrorError(f"{word!r} is both a sweep and a path; write ./{word} for the path, or rename it")
        if not found and word and presence.exists(path):
            inside = path.parent.is_relative_to(project) and path.parent != project
            there = path.parent.relative_to(project).as_posix() if inside else ""
            found = [(path, WANDB if RUN.fullmatch(path.resolve().name) else there, False)]
        if not found:
            raise MirrorError(f"{word!r} is not a path, a sweep in {project / SWEEPS}, or a wandb run group")
        for path, there, is_metadata in found:
            real = path.resolve()
            if (other := taken.setdefault((there, real.name), real)) != real:
                raise MirrorError(f"{other} and {path} have the same destination; send them separately")
            loads.setdefault(SendGroup(real.parent, there, is_metadata), set()).add(real.name)
    return loads


def _sweep(name: str, project: Path) -> Iterator[tuple[Path, str, bool]]:
    own = [folder for folder in (project / SWEEPS / name, project / "outputs" / name) if presence.is_dir(folder)][:1]
    yield from ((folder, SWEEPS, True) for folder in own)
    shared = (project / WANDB, project / "outputs" / WANDB)
    sorted_in = [folder / name / WANDB for folder in shared]
    for folder in own:
        sorted_in += [folder / path for path, entry in walk(folder, ignore_error) if entry.name == WANDB]
    yield from ((run, WANDB, False) for run in _runs_in(sorted_in))
    yield from ((run, WANDB, False) for run in _runs_in(shared) if belongs(run, name))


def _runs_in(folders: Iterable[Path]) -> list[Path]:
    return [run for folder in folders for run in sorted(folder.glob("*run-*")) if RUN.fullmatch(run.name)]


def belongs(run: Path, sweep: str) -> bool:
    """Return whether a run's group or sweep contains this name as a whole word: `sweep_1` is not in `sweep_10`."""
    word = rf"[\w./-]{{0,200}}?(?<![^\W_]){re.escape(sweep)}(?![^\W_])"
    stated = re.compile(rf"(?<![^\W_]){_KEYS}[\"']?\s*[:=]\s*(?:desc: null\s+)?(?:value:\s*)?[\"']?{word}")
    return any(stated.search(text.decode(errors="replace")) for text in _descriptions(run))


def _descriptions(run: Path) -> Iterator[bytes]:
    """Yield the texts that may name a run's group. An offline run has its group and config only in its log."""
    yield from (_beginning(folder / name) for folder in (run / "files", run) for name in DESCRIPTIONS)
    for log in run.glob("run-*.wandb"):
        records = log_records(_beginning(log), LOG_HEAD_BYTES)
        record = next((found for each in records for found in fields(each, RUN_FIELD)), b"")
        yield from (b"group=" + name for name in fields(record, *GROUP_FIELDS))
        for config in fields(record, CONFIG_FIELD):  # ConfigRecord.update; ConfigItem.key, nested_key, value_json
            yield from (b"=".join(fields(item, 1, 2, 16)) for item in fields(config, 1))


def _beginning(file: Path) -> bytes:
    with suppress(OSError), file.open("rb") as opened:
        return opened.read(DESCRIPTION_BYTES)
    return b""


def fields(message: bytes, *numbers: int) -> Iterator[bytes]:
    """Yield the length-delimited fields with these numbers from a protobuf message (Protocol Buffers, "Encoding")."""
    at = 0

    def varint() -> int:
        nonlocal at
        value = 0
        for place, byte in enumerate(message[at : at + 10]):
            value, at = value | (byte & 0x7F) << 7 * place, at + 1
            if byte < 0x80:
                break
        return value

    while at < len(message):
        number, kind = divmod(varint(), 8)
        length = 8 if kind == 1 else 4 if kind == 5 else varint() * (kind == 2)
        if kind == 2 and number in numbers:
            yield message[at : at + length]
        at += length


def superseded(names: Iterable[str], series: re.Pattern[str], size_of: Callable[[str], int] = lambda _: 0) -> set[str]:
    """Return the names that a higher-numbered sibling supersedes, as `step-200` does `step-100`.

    Unnumbered names are never superseded. A sibling under half the size counts as truncated and supersedes nothing.
    """
    members: dict[tuple[str, ...], list[tuple[float, str]]] = {}
    for name in names:
        if found := series.search(name):
            key = name[: found.start()], found[2] if found.lastindex == 3 else "", name[found.end() :]
            members.setdefault(key, []).append((int(found[found.lastindex]) if found.lastindex else math.inf, name))
    older = set()
    for each in members.values():
        largest = -1
        for _, name in sorted(each, reverse=True):
            size = size_of(name)
            if WHOLE_SHARE * largest >= size:
                older.add(name)
            else:
                largest = size
    return older


def _size_of(path: Path) -> int:
    below = [path / file for file in files_below(path, ignore_error)]
    return sum(each.stat().st_size for each in (path, *below) if presence.is_file(each))


class Selection(Tree):
    """The files that `spore send` copies from one directory. With `series`, only the newest numbered versions.

    `VERSIONS` is HPC Sweep Manager's `latest_only`, which thins only the files within a wandb run, and no directories
    (`create_filtered_file_list` in its sync/wandb_sync.py).
    """

    def __init__(
        self,
        load: SendGroup,
        names: set[str],
        series: re.Pattern[str] | None,
        depth_max: int,
        follow_links: bool = False,
    ) -> None:
        super().__init__(str(load.folder), self._skips_path, names)
        self._load, self._series, self._depth_max = load, series, depth_max or math.inf
        self._superseded: set[str] = set()
        self.entering = self._enter
        self.warning_of = self._why_left_out
        if follow_links:
            self.following = lambda target: None

    def _enter(self, folder: str) -> None:
        if self._series and folder:
            here = self._load.folder / folder
            names = os.listdir(here)
            if self._series is VERSIONS:
                is_in_run = any(map(RUN.fullmatch, here.parts))
                names = [name for name in names if is_in_run and os.path.isfile(here / name)]
            older = superseded(names, self._series, lambda name: _size_of(here / name))
            linked = {each.resolve().name for each in here.iterdir() if older and presence.is_symlink(each)}
            self._superseded |= {joined(folder, name) for name in older - linked}

    def _skips_path(self, path: str, status: os.stat_result) -> bool:
        has_runs = self._load.is_metadata and path.endswith(f"/{WANDB}")  # another group sends those
        return has_runs or bool(self._why_left_out(path, status))

    def _why_left_out(self, path: str, status: os.stat_result) -> str:
        if path in self._superseded:
            return OLDER
        if not self._load.is_metadata or path.endswith(f"/{WANDB}"):
            return ""
        if path.count("/") + stat.S_ISDIR(status.st_mode) > self._depth_max:
            return TOO_DEEP
        return WEIGHTS if path.endswith((".ckpt", ".pth")) else ""
