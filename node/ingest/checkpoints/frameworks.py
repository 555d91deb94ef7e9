"""When is the folder that a trainer writes complete? A table of writers, with the rule of each.

Half a checkpoint is worse than none: a restart fails on it. Each framework says in its own way that it has finished,
and each way has a trap; where a rule relies on how a framework writes, it names the place in its source. Whether
somebody has a file open, or files still change, is asked elsewhere: a rule only tells what a folder at rest lacks.
"""

from __future__ import annotations

import os
import re
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

from node.ingest.checkpoints.formats import (
    CHECKED,
    Damaged,
    damage_of,
    has_exit_record,
    parse_json,
    read_ranks,
    read_shards,
    read_whole,
)
from protocol.errors import Code, SporeError
from storage.archive.tree import Tree

CLOCKS_DIFFER_NS = 2_000_000_000  # between nodes that write one folder on a shared file system, and the file system's
SILENT_SECONDS = 600  # after which a wandb run without an end is taken for dead; a live one writes every 15 seconds
PAUSE_SECONDS = 300  # no writer waits longer between two files of one checkpoint; who changes an old one is a user

_TEMPORARY = re.compile(
    r"(?:.*[-_.])?tmp(?:[-_.].*)?"  # tmp-checkpoint-500, step1000-tmp, 100.orbax-checkpoint-tmp, checkpoint_tmp_a1b2
    r"|tmp[a-z0-9_]{8}|\.tmp[a-z0-9]{6}"  # as Python's `tempfile` names them, and Rust's, with which safetensors saves
    r"|.*[-_.](?:incomplete|unfinished)",
    re.IGNORECASE | re.DOTALL,
)


class Incomplete(SporeError):
    """Raised by a rule. The text says what is missing or broken, as in "trainer_state.json is missing"."""

    code = Code.CHECKPOINT_INCOMPLETE


def is_temp_file(name: str) -> bool:
    """Whether the own name of a folder, or a file, says that it is temporary: its writer renames it when it is done."""
    return _TEMPORARY.fullmatch(name) is not None


@dataclass(frozen=True)
class Checkpoint:
    """A folder that may be complete: the watcher reads its listing once, and the rules ask."""

    path: Path  # absolute
    tree: Tree

    @cached_property
    def folders(self) -> dict[str, dict[str, int]]:
        """Each folder in it that has files, "" for itself: their names, and where they stand in the listing."""
        found: dict[str, dict[str, int]] = defaultdict(dict)
        for index, entry in enumerate(self.tree.listing.entries):
            if entry.type != "folder":
                parent, _, name = entry.path.rpartition("/")
                found[parent][name] = index
        return found

    @cached_property
    def names(self) -> frozenset[str]:
        """Of files and folders right in it."""
        return frozenset(entry.path.partition("/")[0] for entry in self.tree.listing.entries)

    def has(self, path: str) -> bool:
        """Whether a file is there, or a link that stays inside."""
        parent, _, name = path.rpartition("/")
        return name in self.folders.get(parent, {})

    def file(self, path: str) -> Path:
        """Return where to read a file of the checkpoint, which may be the target of a link."""
        return self.tree.file_path(self.path, path)

    def size_of(self, path: str) -> int:
        """Raises Incomplete when it is not there."""
        parent, _, name = path.rpartition("/")
        if not self.has(path):
            raise Incomplete(f"{path} is missing")
        return self.tree.listing.entries[self.folders[parent][name]].size

    def mtime_ns(self, path: str) -> int:
        """Of a file that is there."""
        parent, _, name = path.rpartition("/")
        return self.tree.mtimes_ns[self.folders[parent][name]]

    def read(self, path: str) -> bytes:
        """A small file. Raises Incomplete when it is not there, or not readable."""
        self.size_of(path)
        with named(path):
            return read_whole(self.file(path))

    def json(self, path: str) -> dict[str, Any]:
        """Raises Incomplete for anything but a JSON object."""
        content = self.read(path)
        with named(path):
            return parse_json(content)

    @property
    def is_at_rest(self) -> bool:
        """Whether nothing in it was written for longer than a writer pauses."""
        return self.tree.mtime_ns < time.time_ns() - PAUSE_SECONDS * 10**9

    def lies_beside(self, name: str) -> bool:
        """Whether the parent folder has this name."""
        return os.path.lexists(self.path.with_name(name))

    def read_beside(self, name: str) -> str:
        """The text of a small file in the parent folder; "" when there is none, or it cannot be read."""
        try:
            return read_whole(self.path.with_name(name), bytes_max=4096).decode(errors="replace").strip()
        except Damaged:
            return ""


@contextmanager
def named(path: str) -> Iterator[None]:
    """What `formats` says of a file, said with its name."""
    try:
        yield
    except Damaged as damage:
        raise Incomplete(f"{path} {damage}") from None


# --- what any checkpoint can lack ---

Rule = Callable[[Checkpoint], None]  # raises Incomplete
Files = dict[str, int]  # the names in one folder, and where they stand in the listing

SHARDS_READ_MAX = 32 << 20  # of a `.metadata`, some 250,000 pieces of tensors; a longer one is not asked for sizes
_MARKERS = (".incomplete", "checkpoint-is-incomplete.txt")  # NeMo Automodel; Kubeflow Trainer
_WEIGHTS = r"(?:\w+_)?model(?:-\d+-of-\d+)?\.(?:safetensors|bin)"
_WEIGHTS_PART = re.compile(r"((?:\w+_)?model)-\d{5}-of-\d{5}(\.safetensors|\.bin)")
_OPTIMIZER = re.compile(r"((?:bf16_)?zero_pp_rank_)\d+(_mp_rank_\d+_optim_states\.pt)")
_MODEL = re.compile(r"(?:zero_pp_rank_\d+_)?mp_rank_(\d+)_model_states\.pt")
_PARTS = (  # files of which each says how many there are
    # save_pretrained; datasets
    re.compile(r"(?P<before>.*)-\d{5}-of-(?P<all>\d{5})(?P<after>\..*)"),
    # verl/utils/checkpoint/fsdp_checkpoint_manager.py
    re.compile(r"(?P<before>.*)_world_size_(?P<all>\d+)_rank_\d+(?P<after>\..*)"),
)


def whole(checkpoint: Checkpoint) -> None:
    """Every known format in it is whole, and every file that another one tells of is there."""
    marker = next((name for name in _MARKERS if checkpoint.has(name)), "")
    if marker:
        raise Incomplete(f"{marker} is still in it")
    unfinished = checkpoint.path.name.removesuffix(".ckpt").removesuffix("-EMA") + "-unfinished"
    if checkpoint.lies_beside(unfinished):  # nemo/lightning/pytorch/callbacks/model_checkpoint.py
        raise Incomplete(f"{unfinished} is still beside it")
    _check_last(checkpoint)
    for folder, files in checkpoint.folders.items():
        above = f"{folder}/" if folder else ""
        _check_parts(above, files)
        _check_index(checkpoint, above, files)
        _check_shards(checkpoint, above, files)
        _check_partitions(checkpoint, above, files)
    for entry in checkpoint.tree.listing.entries:
        if entry.type == "file" and entry.path.endswith(CHECKED):
            damage = damage_of(checkpoint.file(entry.path), entry.size, Path(entry.path).suffix)
            if damage:
                raise Incomplete(f"{entry.path} {damage}")


def _check_last(checkpoint: Checkpoint) -> None:
    """A temporary file that is the newest one was not finished; others were left by a writer that died long before."""
    names = [entry.path.rpartition("/")[2] for entry in checkpoint.tree.listing.entries]
    times = checkpoint.tree.mtimes_ns
    last = max(range(len(names)), key=lambda index: (times[index], not is_temp_file(names[index])))
    if is_temp_file(names[last]):
        raise Incomplete(f"{names[last]} is still being written")


def _check_parts(above: str, files: Files) -> None:
    there: dict[tuple[str, str, str], int] = defaultdict(int)
    for name in files:
        for match in filter(None, (pattern.fullmatch(name) for pattern in _PARTS)):
            there[match["before"], match["all"], match["after"]] += 1
    for (before, total, after), count in there.items():
        if count < int(total):
            raise Incomplete(f"only {count} of {int(total)} parts of {above + before + after} are there")


def _check_index(checkpoint: Checkpoint, above: str, files: Files) -> None:
    """Weights in several files have an index, written last (transformers/modeling_utils.py, save_pretrained)."""
    indexes = [name for name in files if name.endswith(".index.json")]
    for index in indexes:
        weights = checkpoint.json(above + index).get("weight_map")
        for part in sorted({str(part) for part in weights.values()} if isinstance(weights, dict) else ()):
            checkpoint.size_of(above + part)
    parts = [] if indexes else [match for match in map(_WEIGHTS_PART.fullmatch, files) if match]
    if parts:
        raise Incomplete(f"{above}{parts[0][1]}{parts[0][2]}.index.json is missing")


def _check_shards(checkpoint: Checkpoint, above: str, files: Files) -> None:
    """torch.distributed.checkpoint: `.metadata` gets its name when all ranks have written, and names their files.

    Saving again into the same folder rewrites them in place while the old one stays: then it is older than they are
    (torch/distributed/checkpoint/filesystem.py, _FileSystemWriter.write_data and finish). Where ranks save on their
    own, each has a `__0.metadata`.
    """
    shards = {name for name in files if name.endswith(".distcp")}
    indexes = [name for name in files if re.fullmatch(r"(?:__\d+)?\.metadata", name)]
    if not shards and not indexes:
        return
    if not indexes:
        raise Incomplete(f"{above}.metadata is missing")
    if ".metadata" not in files:
        for name in sorted(shards):
            checkpoint.size_of(f"{above}{name.rpartition('_')[0]}.metadata")
    for index in indexes:
        if checkpoint.size_of(above + index) <= SHARDS_READ_MAX:
            with named(above + index):
                ends = read_shards(checkpoint.file(above + index))
            for name, end in ends.items():
                if checkpoint.size_of(above + name) < end:
                    raise Incomplete(f"{above + name} is cut off")
    times = checkpoint.tree.mtimes_ns
    saved_ns = max(times[files[index]] for index in indexes)
    for name in sorted(shards):
        if times[files[name]] > saved_ns + CLOCKS_DIFFER_NS:
            raise Incomplete(f"{above}{name} was written after .metadata")


def _check_partitions(checkpoint: Checkpoint, above: str, files: Files) -> None:
    """DeepSpeed: each rank writes its parts of the model and of the optimizer, which say how many there are."""
    models = {match[1]: name for name in sorted(files) if (match := _MODEL.fullmatch(name))}
    if models and len(models) < (ranks := read_ranks(checkpoint.file(above + min(models.values())))[1]):
        raise Incomplete(f"only {len(models)} of {ranks} files {above}mp_rank_*_model_states.pt are there")
    there: dict[str, list[str]] = defaultdict(list)
    for name in files:
        if match := _OPTIMIZER.fullmatch(name):
            there[match[1] + "*" + match[2]].append(name)
    if not there:
        return
    total = read_ranks(checkpoint.file(above + min(min(parts) for parts in there.values())))[0]
    for name, parts in sorted(there.items()):
        if len(parts) < total:
            raise Incomplete(f"only {len(parts)} of {total} files {above}{name} are there")


# --- what single writers leave when they are done ---


def numbered(template: str) -> Rule:
    """Each rank writes one of these. Where a number is left out, a rank has not written yet."""
    pattern = re.compile(re.escape(template).replace(r"\{\}", r"(\d+)"))

    def rule(checkpoint: Checkpoint) -> None:
        there = {int(match[1]) for match in map(pattern.fullmatch, checkpoint.names) if match}
        for rank in range(len(there)):
            if rank not in there:
                raise Incomplete(f"{template.format(rank)} is missing")

    return rule


def tracked(tracker: str) -> Rule:
    """A file beside all checkpoints names the newest complete one: this one, or a later.

    It is written last (deepspeed/runtime/engine.py and megatron/training/checkpointing.py, save_checkpoint). A run that
    died just before that never writes it, and DeepSpeed has `save_latest=False`: of a folder at rest its files tell.
    """

    def rule(checkpoint: Checkpoint) -> None:
        said = checkpoint.read_beside(tracker)
        if checkpoint.is_at_rest:
            return
        if not said:
            raise Incomplete(f"{tracker} beside it is missing")
        if _number(said) < _number(checkpoint.path.name):
            raise Incomplete(f"{tracker} beside it still says {said[:80]}")

    return rule


def _number(name: str) -> int:
    """The step that a name ends with; -1 for one without, as `release` or `best`."""
    match = re.search(r"\d+$", name)
    return int(match[0]) if match else -1


def run_ended(checkpoint: Checkpoint) -> None:
    """wandb: the log of the run has an exit record. A run that was killed has none, and is silent."""
    _, run = re.split(r"_\d{6}-", checkpoint.path.name, maxsplit=1)
    log = f"run-{run}.wandb"
    size = checkpoint.size_of(log)
    with named(log):
        ended = has_exit_record(checkpoint.path / log, size)
    if not ended and time.time() - checkpoint.tree.mtime_ns / 1e9 < SILENT_SECONDS:
        raise Incomplete("the run has not ended")


def committed(checkpoint: Checkpoint) -> None:
    """Orbax: the time of the commit is written after all data, and then either the folder gets its name, or
    `commit_success.txt` its text (orbax/checkpoint/_src/path/atomicity.py, finalize of both classes). Releases before
    0.12.3 wrote that file only where folders cannot be renamed, and the oldest no metadata: there the name decided."""
    metadata = "_CHECKPOINT_METADATA"
    if checkpoint.has("commit_success.txt") or not checkpoint.has(metadata):
        return
    if not checkpoint.json(metadata).get("commit_timestamp_nsecs"):
        raise Incomplete("commit_success.txt is missing")


_OF_TRAINER = re.compile(rf"(?:generation_)?config\.json|{_WEIGHTS}|(?:optimizer|scheduler)\.pt")


def trainer_state(checkpoint: Checkpoint) -> None:
    """Hugging Face Trainer: written last (transformers/trainer.py, _save_checkpoint). A run that is begun anew saves
    into the folders of the one before, where the old file says for long that all is there."""
    state = "trainer_state.json"
    if checkpoint.json(state).get("global_step") != _number(checkpoint.path.name):
        raise Incomplete(f"{state} is of another step")
    saved_ns = checkpoint.mtime_ns(state)
    for name in filter(_OF_TRAINER.fullmatch, sorted(checkpoint.folders[""])):
        if checkpoint.mtime_ns(name) > max(saved_ns + CLOCKS_DIFFER_NS, time.time_ns() - PAUSE_SECONDS * 10**9):
            raise Incomplete(f"{name} was written after {state}")


def verl(checkpoint: Checkpoint) -> None:
    """verl saves one role after the other, and then names the step beside it (verl/trainer/ppo/ray_trainer.py,
    _save_checkpoint). The first checkpoint has nothing beside it yet, and with `async_save` none has."""
    tracker = "latest_checkpointed_iteration.txt"
    said = checkpoint.read_beside(tracker) if "actor" in checkpoint.names else ""
    if said and not checkpoint.is_at_rest and _number(said) < _number(checkpoint.path.name):
        raise Incomplete(f"{tracker} beside it still says {said[:80]}")


_ACCELERATE = re.compile(  # accelerate/utils/constants.py; the model comes first, and FSDP gathers for long after it
    r"(?:pytorch_model|optimizer|scheduler|sampler)(?:_\d+)?\.bin|model(?:_\d+)?\.safetensors|pytorch_model(?:_fsdp_\d+)?"
)


def random_states(checkpoint: Checkpoint) -> None:
    """Accelerate: each rank writes its own last (accelerate/checkpointing.py, save_accelerator_state). A folder of
    this name with a `config.json`, or without a file that Accelerate writes, is somebody else's."""
    if "config.json" not in checkpoint.names and any(map(_ACCELERATE.fullmatch, checkpoint.names)):
        checkpoint.size_of("random_states_0.pkl")


def lightning_metadata(checkpoint: Checkpoint) -> None:
    """PyTorch Lightning: `meta.pt` follows the shards (lightning/fabric/strategies/fsdp.py, save_checkpoint). With
    DeepSpeed there is none."""
    if checkpoint.has(".metadata"):
        checkpoint.size_of("meta.pt")


def megatron(checkpoint: Checkpoint) -> None:
    """Megatron-LM: `metadata.json` is written when all else is (megatron/core/dist_checkpointing/serialization.py,
    save). Its older format has a folder for each rank and no such file, and its other formats are those of torch."""
    if any(name.startswith("mp_rank_") for name in checkpoint.names):
        tracked("latest_checkpointed_iteration.txt")(checkpoint)
    elif checkpoint.has("common.pt"):
        checkpoint.json("metadata.json")


def needs(*paths: str) -> Rule:
    def rule(checkpoint: Checkpoint) -> None:
        for path in paths:
            checkpoint.size_of(path)

    return rule


# --- the table ---


@dataclass(frozen=True)
class Writer:
    """A program that writes folders which are worth something only as a whole."""

    name: str
    rules: tuple[Rule, ...]
    folder: str = ""  # a pattern of the names that it gives them
    holds: tuple[str, ...] = ()  # patterns of what lies right in them: for each there is something
    goes_on: bool = False  # a log of a run: what it has so far is of use, and is copied now and then until its end
    last: str = ""  # a pattern of what it writes when all else is there: then nothing has to stand still first

    def made(self, name: str, names: Collection[str]) -> bool:
        if self.folder and re.fullmatch(self.folder, name):
            return True
        return bool(self.holds) and all(any(re.fullmatch(held, each) for each in names) for held in self.holds)

    def has_ended(self, checkpoint: Checkpoint) -> bool:
        """Whether it left the file that it leaves last. One with an older time was copied here, in any order."""
        writer = writer_of(checkpoint.path.name, checkpoint.names) or self
        try:
            last = [(checkpoint.path / name).lstat() for name in checkpoint.names if re.fullmatch(writer.last, name)]
        except OSError:
            return False
        return any(status.st_ctime - status.st_mtime < 1 for status in last)

    def lacks(self, checkpoint: Checkpoint) -> str:
        """What is missing or broken, in words that follow "is incomplete: "; "" when the folder is complete."""
        # Its first file may have told less than what lies there now: diffusers saves with Accelerate into the
        # `checkpoint-500` of a Trainer.
        writer = writer_of(checkpoint.path.name, checkpoint.names) or self
        try:
            if not checkpoint.folders:
                raise Incomplete("no file is in it")
            for rule in writer.rules:
                rule(checkpoint)
        except Incomplete as lacking:  # names come from anybody: a line break in one is written as `\n`
            return "".join(each if each.isprintable() else ascii(each)[1:-1] for each in str(lacking))
        return ""


_COUNTED = r"(?:global_?step|step|iter|iteration|epoch|ep|ba|checkpoint|ckpt)s?[-_]?\d+"
_STEP = rf"{_COUNTED}(?:[-_]{_COUNTED})*|.*[-_](?:checkpoint|ckpt)[-_]?\d+|(?:.*-)?(?:step|epoch)=\d+.*"

# The first that fits. What only one writer leaves in a folder says more than a name that several give.
WRITERS = (
    Writer("wandb", (run_ended,), folder=r"(?:offline-)?run-\d{8}_\d{6}-.+", goes_on=True),
    Writer(
        "Orbax",
        (committed, whole),
        folder=r".+\.orbax-checkpoint",  # with "-tmp" behind it, until it is complete
        holds=(r"_(?:CHECKPOINT_)?METADATA|commit_success\.txt|manifest\.ocdbt",),
        last=r"_CHECKPOINT_METADATA|commit_success\.txt",
    ),
    Writer(
        "OLMo-core",  # train/checkpoint.py: dir_is_checkpoint
        (needs("train/rank0.pt", "model_and_optim/.metadata", ".metadata.json"), whole),
        holds=("model_and_optim",),
        last=r"\.metadata\.json",
    ),
    Writer(
        "Accelerate",
        (random_states, numbered("random_states_{}.pkl"), whole),
        folder=r"checkpoint_(?:0|[1-9]\d*)",
        holds=(r"random_states_\d+\.pkl",),
    ),
    Writer("Megatron-LM", (megatron, whole), folder=r"iter_\d{7,}", last=r"metadata\.json"),
    Writer(
        "DeepSpeed",
        (tracked("latest"), whole),
        folder=r"global_step\d+",
        holds=(r"(?:zero_pp_rank_\d+_)?mp_rank_\d+_model_states\.pt",),
    ),
    Writer(
        "PyTorch Lightning",
        (lightning_metadata, whole),
        folder=r".+\.ckpt",
        holds=(r"meta\.pt", r"\.metadata"),
        last=r"meta\.pt",
    ),
    Writer("torch.distributed.checkpoint", (whole,), holds=(r".*\.distcp|\.metadata",), last=r"\.metadata"),
    Writer(
        "Hugging Face Trainer",
        (trainer_state, numbered("rng_state_{}.pth"), whole),
        folder=r"checkpoint-\d+",
        last=r"rng_state\.pth",  # of one process; with several, another may write after `trainer_state.json`
    ),
    Writer("save_pretrained", (whole,), holds=(r"(?:adapter_)?config\.json", _WEIGHTS)),
    Writer("a trainer", (verl, whole), folder=_STEP),
)


# Of thousands of names in a folder few tell anything: these.
_TELLING = re.compile("|".join([_STEP, *(held for writer in WRITERS for held in writer.holds)]))


def writer_of(name: str, names: Collection[str]) -> Writer | None:
    """Which writer makes folders with this name, or with these files and folders right in them; None for a folder
    that only groups others, or holds loose files."""
    telling = [each for each in names if _TELLING.fullmatch(each)]
    groups = holds_others(telling)
    for writer in WRITERS:
        if writer.made(name, () if groups else telling):
            return None if groups and writer is WRITERS[-1] else writer
    return None


def holds_others(names: Collection[str]) -> bool:
    """Whether a checkpoint lies right in a folder with these names."""
    return any(re.fullmatch(_STEP, each) for each in names)


_TEMPORARY_PART = re.compile(r"^tmp[-_.]|[-_.]tmp(?:[-_.].*)?$", re.IGNORECASE | re.DOTALL)


def will_be_renamed(name: str, names: Collection[str]) -> bool:
    """Whether a folder with a temporary name is a checkpoint that gets its own name when all is there."""
    own = _TEMPORARY_PART.sub("", name)
    return own != name and writer_of(own, ()) is not None and writer_of(own, names) is not None
