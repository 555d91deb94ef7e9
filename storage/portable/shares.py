"""Chooses and downloads the files of a multi-host checkpoint that one host needs to resume.

`spore run` and the client's hooks share this. A row is one file of one host, as the request `save_files` lists it.
"""

from __future__ import annotations

import os
import pickle
import re
import shutil
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from io import BytesIO
from pathlib import Path
from typing import Any

from .attributes import set_mode, set_mtime
from .destination import Block
from .errors import DamagedError
from .framing import batches

PARTIAL = ".spore-partial"  # marks a directory that lacks data of other hosts

# The files that only their own rank loads, at the same world size: verl's, and DeepSpeed's optimizer partitions.
_PRIVATE = re.compile(r".*_world_size_\d+_rank_\d+\.pt|(?:bf16_)?zero_pp_rank_\d+_mp_rank_\d+_optim_states\.pt")
_SHARD = re.compile(r"__(\d+)_\d+\.distcp")
_RANK_METADATA = re.compile(r"__\d+\.metadata")

Row = dict[str, Any]
Blocks = Callable[[str, dict[str, Any]], Iterator[Block]]  # sends a request, and yields the blocks of the response


@dataclass
class Needs:
    """The files that one host needs, by path."""

    whole: dict[str, Row] = field(default_factory=dict)
    sparse: dict[str, Row] = field(default_factory=dict)  # other hosts' shards, of which it reads only a few items
    is_partial: bool = False


def clashes(rows: Sequence[Row]) -> list[str]:
    """Return the paths at which hosts saved different files that are not interchangeable.

    With `save_on_each_node`, each host of a Hugging Face Trainer writes the same state, with different timings in it.
    """
    contents: dict[str, set[str]] = defaultdict(set)
    for row in rows:
        contents[row["path"]].add(row["blake3"] or row["target"])
    return [] if "trainer_state.json" in contents else sorted(path for path in contents if len(contents[path]) > 1)


def needs_of(rows: Sequence[Row], host: int, same_ranks: bool) -> Needs:
    """Choose the files for the successor of a host. Without `same_ranks`, it may load any rank's data."""
    chosen: dict[str, Row] = {}
    for row in sorted(rows, key=lambda row: (row["host"] != host, row["host"])):
        chosen.setdefault(row["path"], row)
    needs = Needs()
    for path, row in sorted(chosen.items()):
        folder, slash, name = path.rpartition("/")
        if any(chosen.get(str(above), {}).get("type", "d") != "d" for above in Path(path).parents):
            continue  # another host has a file or a symlink in place of its directory
        if not same_ranks or row["host"] == host or row["type"] != "f":
            needs.whole[path] = row
        elif _SHARD.fullmatch(name) and f"{folder}{slash}.metadata" in chosen:
            # Megatron spreads the loading of a tensor over the ranks that share it, whichever of them saved it.
            (needs.whole if f"{folder}{slash}metadata.json" in chosen else needs.sparse)[path] = row
        elif _PRIVATE.fullmatch(name) or _SHARD.fullmatch(name) or _RANK_METADATA.fullmatch(name):
            needs.is_partial = True
        else:
            needs.whole[path] = row
    needs.is_partial |= bool(needs.sparse)
    return needs


@dataclass(frozen=True)
class Download:
    """Downloads from one version of a checkpoint. Methods raise OSError, FileError and whatever `blocks` raises."""

    blocks: Blocks
    name: str
    version: str
    host: int

    def whole(self, rows: Iterable[Row], into: Path) -> None:
        """Create these entries in a directory, which must not have them yet."""
        from .extract import extract_blocks  # the agent imports this module, and needs no tarfile

        files, batch_folder = [], into / f"{PARTIAL}.tmp"
        for row in rows:
            (into / row["path"]).parent.mkdir(parents=True, exist_ok=True)
            if row["type"] == "d":
                (into / row["path"]).mkdir(exist_ok=True)
            else:
                files.append(row)
        rows_at = {row["path"]: row for row in files}
        for paths in batches(list(rows_at)):
            batch_folder.mkdir()
            asked = {"name": self.name, "version": self.version, "host": self.host, "only": paths, "check": True}
            extract_blocks(self.blocks("get", asked), batch_folder)
            for path in paths:
                os.rename(batch_folder / path, into / path)
                set_mtime(into / path, rows_at[path]["mtime_ns"])
            shutil.rmtree(batch_folder)

    def sparse(self, needs: Needs, into: Path, metadata_at: Callable[[str], Path]) -> None:
        """Create shards that have only the items which every rank may read. `metadata_at` finds a `.metadata`.

        A rank that reads a hole fails, because each item is a `torch.save` archive.
        """
        ranges: list[tuple[str, int, int]] = []
        rows = needs.sparse
        for above in sorted({path[: path.rfind("/") + 1] for path in rows}):
            names = (path[len(above) :] for path in (*needs.whole, *rows) if path.startswith(above))
            world = 1 + max(int(match[1]) for match in map(_SHARD.fullmatch, names) if match)
            items = common_items(metadata_at(f"{above}.metadata").read_bytes(), world)
            ranges += [(above + name, offset, length) for name, offset, length in items if above + name in rows]
        for path, row in rows.items():
            (into / path).parent.mkdir(parents=True, exist_ok=True)
            with open(into / path, "xb") as file:
                file.truncate(row["size"])
        for batch in batches(ranges):
            _scatter(self.blocks("read", {"name": self.name, "version": self.version, "ranges": batch}), batch, into)
        for path, row in rows.items():
            set_mode(into / path, row["mode"] & 0o777 | 0o400)
            set_mtime(into / path, row["mtime_ns"])

    def mark_partial(self, folder: Path) -> None:
        text = f"This directory has only what host {self.host} needs. `spore get` fetches all of {self.name}.\n"
        (folder / PARTIAL).write_text(text, errors="replace")


def _scatter(blocks: Iterator[Block], ranges: Sequence[tuple[str, int, int]], into: Path) -> None:
    block = memoryview(b"")
    for path, offset, length in ranges:
        with open(into / path, "r+b") as file:
            file.seek(offset)
            while left := offset + length - file.tell():
                block = block or memoryview(next(blocks, b""))
                if not block:
                    raise DamagedError(f"the agent sent only a part of {path}", "data_damaged")
                block = block[file.write(block[:left]) :]
    for _ in blocks:
        pass


class _Fields:
    """Replaces every class that a pickle names, and keeps its attributes."""

    state: Any = None

    def __init__(self, *_: object) -> None:
        pass

    def __setstate__(self, state: Any) -> None:
        self.state = state


class _Reader(pickle.Unpickler):
    def find_class(self, _module: str, _name: str) -> type:
        return _Fields


def common_items(metadata: bytes, world: int) -> list[tuple[str, int, int]]:
    """Return the shard, offset and length of the items in a `.metadata` that a rank other than their writer may read.

    Of equal items on several ranks, only one is saved (torch/distributed/checkpoint/_dedup_save_plans.py). A tensor is
    therefore fully sharded, and each rank reads its own chunk, only if each rank has written exactly one chunk of it.
    """
    items: dict[str, list[tuple[int, str, int, int]]] = defaultdict(list)
    try:
        for index, info in _Reader(BytesIO(metadata)).load().state["storage_data"].items():
            name, offset, length = (info.state[key] for key in ("relative_path", "offset", "length"))
            rank = int(name.split("_")[2])
            items[str(index.state["fqn"])].append((rank, name, max(0, int(offset)), max(0, int(length))))
    except Exception as error:  # a damaged pickle can raise anything
        raise DamagedError(
            f".metadata cannot be read ({error!r}); restore the whole checkpoint", "data_damaged"
        ) from None
    common = (chunks for chunks in items.values() if not len(chunks) == len({item[0] for item in chunks}) == world)
    ranges: list[tuple[str, int, int]] = []
    for name, offset, length in sorted(item[1:] for chunks in common for item in chunks):
        if ranges and ranges[-1][0] == name and sum(ranges[-1][1:]) == offset:
            ranges[-1] = name, ranges[-1][1], ranges[-1][2] + length
        elif length:
            ranges.append((name, offset, length))
    return ranges
