"""Rules that decide whether a training framework has finished writing a checkpoint directory.

A restart fails on a partial checkpoint, and each framework signals completion differently. Rules that depend on a
framework's behavior cite its source. A rule only says what is missing; the caller checks for open and changing files.
"""

import os
import re
import time
from collections import defaultdict
from collections.abc import Callable, Collection
from dataclasses import dataclass
from functools import cached_property
from itertools import filterfalse
from pathlib import Path

from node.saves.containers import ENDINGS
from node.saves.formats import (
    DamagedError,
    contains,
    damage_of,
    has_exit_record,
    read_json,
    read_rank_metadata,
    read_ranks,
    read_shards,
    read_trainer_state,
    read_whole,
)
from node.saves.names import may_be_save
from protocol.errors import Code, SporeError
from protocol.steps import BRIDGE_TRACKER, step_of
from storage.archive.tree import Tree
from storage.portable.shares import PARTIAL

CLOCKS_DIFFER_NS = 2_000_000_000  # clock skew between nodes that write one directory on a shared file system
SILENT_SECONDS = 600  # a wandb run that is silent this long is assumed dead; a live one writes every 15 seconds
PAUSE_SECONDS = 300  # the longest pause between two files of one checkpoint; later changes come from a user

NAMES_MAX = 1_000  # entries read per directory; a framework's own files are among the first thousand
_TEMPORARY = re.compile(
    r"(?:.*[-_.])?tmp(?:[-_.].*)?"  # tmp-checkpoint-500, step1000-tmp, 100.orbax-checkpoint-tmp, checkpoint_tmp_a1b2
    r"|tmp[a-z0-9_]{8}|\.tmp[a-z0-9]{6}"  # Python's `tempfile`, and Rust's, which safetensors uses
    r"|.*[-_.](?:incomplete|unfinished)",
    re.IGNORECASE | re.DOTALL,
)


class IncompleteError(SporeError):
    """Raised by a rule. The message says what is missing or broken, as in "trainer_state.json is missing"."""

    code = Code.CHECKPOINT_INCOMPLETE


def is_temp_file(name: str) -> bool:
    """Return whether a file or directory name is a temporary one that its writer will rename."""
    return _TEMPORARY.fullmatch(name) is not None


@dataclass(frozen=True)
class Checkpoint:
    """The listing of a checkpoint directory, with helpers for checking whether the checkpoint is complete."""

    path: Path  # absolute
    tree: Tree

    @cached_property
    def folders(self) -> dict[str, dict[str, int]]:
        """Maps each directory with files ("" is the top) to its file names and their indexes in the listing."""
        found: dict[str, dict[str, int]] = defaultdict(dict)
        for index, entry in enumerate(self.tree.listing.entries):
            if entry.type != "folder":
                parent, _, name = entry.path.rpartition("/")
                found[parent][name] = index
        return found

    @cached_property
    def names(self) -> frozenset[str]:
        """The names of the top-level files and directories."""
        return frozenset(entry.path.partition("/")[0] for entry in self.tree.listing.entries)

    def has(self, path: str) -> bool:
        """Return whether a file or an internal symlink exists."""
        parent, _, name = path.rpartition("/")
        return name in self.folders.get(parent, {})

    def file(self, path: str) -> Path:
        """Return where to read a file of the checkpoint, which may be the target of a link."""
        return self.tree.file_path(self.path, path)

    def size_of(self, path: str) -> int:
        """Return a file's size. Raises IncompleteError if it is missing."""
        parent, _, name = path.rpartition("/")
        if not self.has(path):
            raise IncompleteError(f"{path} is missing")
        return self.tree.listing.entries[self.folders[parent][name]].size

    def mtime_ns(self, path: str) -> int:
        parent, _, name = path.rpartition("/")
        return self.tree.mtimes_ns[self.folders[parent][name]]

    def read[T](self, path: str, reader: Callable[[Path], T]) -> T:
        """Call one of the readers in `formats` on a file. Raises IncompleteError if it is missing or damaged."""
        self.size_of(path)
        try:
            return reader(self.file(path))
        except DamagedError as damage:
            raise IncompleteError(f"{path} {damage}") from None

    @property
    def is_at_rest(self) -> bool:
        """Whether nothing in the directory was written for `PAUSE_SECONDS`."""
        return self.tree.mtime_ns < time.time_ns() - PAUSE_SECONDS * 10**9

    def has_sibling(self, name: str) -> bool:
        """Return whether the parent directory has an entry with this name."""
        return os.path.lexists(self.path.with_name(name))

    def read_beside(self, name: str) -> str:
        """Return the text of a small file in the parent directory, or "" if it cannot be read."""
        try:
            return read_whole(self.path.with_name(name), bytes_max=4096).decode(errors="replace").strip()
        except DamagedError:
            return ""


# Rules for all checkpoints

Rule = Callable[[Checkpoint], None]  # raises IncompleteError
Files = dict[str, int]  # the file names in one directory, and their indexes in the listing

SHARDS_READ_MAX = 32 << 20  # about 250,000 tensor chunks; shard sizes are not checked against a larger `.metadata`
_MARKERS = (".incomplete", "checkpoint-is-incomplete.txt", PARTIAL)  # NeMo Automodel; Kubeflow Trainer; spore
_WEIGHTS = r"(?:\w+_)?model(?:-\d+-of-\d+)?\.(?:safetensors|bin)"
_WEIGHTS_PART = re.compile(r"((?:\w+_)?model)-\d{5}-of-\d{5}(\.safetensors|\.bin)")
OPTIMIZER = re.compile(r"((?:bf16_)?zero_pp_rank_)\d+(_mp_rank_\d+_optim_states\.pt)")
MODEL = re.compile(r"(?:zero_pp_rank_\d+_)?mp_rank_(\d+)_model_states\.pt")
# HuggingFaceStorageWriter: a rank writes only the parts that have its tensors (checkpoint/hf_storage.py, write_data).
_RANK_PART = re.compile(r"shard-\d{5}-model-\d{5}-of-\d{5}\.safetensors")
_PARTS = (  # file names that state the total number of parts
    # save_pretrained; datasets
    re.compile(r"(?P<before>.*)-\d{5}-of-(?P<all>\d{5})(?P<after>\..*)"),
    # verl/utils/checkpoint/fsdp_checkpoint_manager.py
    re.compile(r"(?P<before>.*)_world_size_(?P<all>\d+)_rank_\d+(?P<after>\..*)"),
)


def whole(checkpoint: Checkpoint) -> None:
    """Check that every file of a known format is intact, and that the files of all ranks are there."""
    _check_marks(checkpoint)
    for folder, files in checkpoint.folders.items():
        above = f"{folder}/" if folder else ""
        _check_parts(above, files)
        _check_index(checkpoint, above, files)
        _check_shards(checkpoint, above, files)
        _check_partitions(checkpoint, above, files)
    _check_formats(checkpoint)


def intact(checkpoint: Checkpoint) -> None:
    """Apply those checks of `whole` that also hold for one host's share of a checkpoint."""
    _check_marks(checkpoint)
    for folder, files in checkpoint.folders.items():
        _check_index(checkpoint, f"{folder}/" if folder else "", files)
    _check_formats(checkpoint)


def _check_marks(checkpoint: Checkpoint) -> None:
    for marker in _MARKERS:
        if checkpoint.has(marker):
            raise IncompleteError(f"{marker} is still in it")
    unfinished = checkpoint.path.name.removesuffix(".ckpt").removesuffix("-EMA") + "-unfinished"
    if checkpoint.has_sibling(unfinished):  # nemo/lightning/pytorch/callbacks/model_checkpoint.py
        raise IncompleteError(f"{unfinished} is still beside it")
    _check_last(checkpoint)


def _check_formats(checkpoint: Checkpoint) -> None:
    """Check the files that are named like a save. The others may be thousands of chunks of raw data."""
    for entry in checkpoint.tree.listing.entries:
        if entry.type == "file" and (entry.path.endswith((*ENDINGS, ".bin")) or may_be_save(entry.path)):
            damage = damage_of(checkpoint.file(entry.path), entry.size, entry.path)
            if not entry.size and entry.path.endswith(".bin"):
                damage = "is empty"
            if damage:
                raise IncompleteError(f"{entry.path} {damage}")


def _check_last(checkpoint: Checkpoint) -> None:
    """Check that the newest file is not a temp file. Older temp files are leftovers from a crashed writer."""
    names = [entry.path.rpartition("/")[2] for entry in checkpoint.tree.listing.entries]
    times = checkpoint.tree.mtimes_ns
    last = max(range(len(names)), key=lambda index: (times[index], not is_temp_file(names[index])))
    if is_temp_file(names[last]):
        raise IncompleteError(f"{names[last]} is still being written")


def _check_parts(above: str, files: Files) -> None:
    there: dict[tuple[str, str, str], int] = defaultdict(int)
    for name in filterfalse(_RANK_PART.fullmatch, files):
        for match in filter(None, (pattern.fullmatch(name) for pattern in _PARTS)):
            there[match["before"], match["all"], match["after"]] += 1
    for (before, total, after), count in there.items():
        if count < int(total):
            raise IncompleteError(f"only {count} of {int(total)} parts of {above + before + after} are there")


def _check_index(checkpoint: Checkpoint, above: str, files: Files) -> None:
    """Check sharded weights against their index, written last (transformers/modeling_utils.py, save_pretrained)."""
    indexes = [name for name in files if name.endswith(".index.json")]
    for index in indexes:
        weights = checkpoint.read(above + index, read_json).get("weight_map")
        for part in sorted({str(part) for part in weights.values()} if isinstance(weights, dict) else ()):
            checkpoint.size_of(above + part)
    parts = [] if indexes else [match for match in map(_WEIGHTS_PART.fullmatch, files) if match]
    if parts:
        raise IncompleteError(f"{above}{parts[0][1]}{parts[0][2]}.index.json is missing")


def _check_shards(checkpoint: Checkpoint, above: str, files: Files) -> None:
    """torch.distributed.checkpoint: `.metadata` lists the shards and is renamed into place after all ranks finish.

    A second save rewrites the shards in place, so the old `.metadata` is older than they are (filesystem.py,
    _FileSystemWriter.write_data and finish). Ranks that save independently each write a file like `__0.metadata`.
    """
    shards = {name for name in files if name.endswith(".distcp")}
    indexes = [name for name in files if re.fullmatch(r"(?:__\d+)?\.metadata", name)]
    if not shards and not indexes:
        return
    if not indexes:
        raise IncompleteError(f"{above}.metadata is missing")
    if ".metadata" not in files:
        for name in sorted(shards):
            checkpoint.size_of(f"{above}{name.rpartition('_')[0]}.metadata")
        _check_tensors(checkpoint, above, indexes)
    elif checkpoint.size_of(f"{above}.metadata") <= SHARDS_READ_MAX:
        check_sizes(checkpoint, above, checkpoint.read(f"{above}.metadata", read_shards))
    check_order(checkpoint, above, shards, indexes)


def check_sizes(checkpoint: Checkpoint, above: str, ends: dict[str, int]) -> None:
    for name, end in ends.items():
        if checkpoint.size_of(above + name) < end:
            raise IncompleteError(f"{above + name} is cut off")


def check_order(checkpoint: Checkpoint, above: str, shards: Collection[str], indexes: Collection[str]) -> None:
    saved_ns = max(checkpoint.mtime_ns(above + index) for index in indexes)
    for name in sorted(shards):
        if checkpoint.mtime_ns(above + name) > saved_ns + CLOCKS_DIFFER_NS:
            raise IncompleteError(f"{above}{name} was written after .metadata")


def _check_tensors(checkpoint: Checkpoint, above: str, indexes: list[str]) -> None:
    """Ranks that save independently record no world size, but together their chunks must cover each tensor."""
    elements: dict[str, int] = {}
    chunks: dict[str, dict[str, int]] = defaultdict(dict)
    for rank in range(len(indexes)):
        index = f"{above}__{rank}.metadata"
        if checkpoint.size_of(index) > SHARDS_READ_MAX:
            return
        ends, tensors = checkpoint.read(index, read_rank_metadata)
        check_sizes(checkpoint, above, ends)
        for name, (elements[name], own) in tensors.items():
            chunks[name] |= own
    for name, count in elements.items():
        if sum(chunks[name].values()) < count:
            raise IncompleteError(f"{above}__{len(indexes)}.metadata is missing, with a part of {name[:80]}")


def _check_partitions(checkpoint: Checkpoint, above: str, files: Files) -> None:
    """DeepSpeed: each rank writes model and optimizer partitions, which state the partition count.

    With sequence parallelism, releases before 0.19.5 put the rank in the sequence after `mp_rank_`, although the model
    has one partition (runtime/sequence_parallel/parallel_state_sp.py). All optimizer partitions then form one set.
    """
    models = {match[1]: name for name in sorted(files) if (match := MODEL.fullmatch(name))}
    ranks = read_ranks(checkpoint.file(above + min(models.values())))[1] if models else 0
    if len(models) < ranks:
        raise IncompleteError(f"only {len(models)} of {ranks} files {above}mp_rank_*_model_states.pt are there")
    there: dict[str, list[str]] = defaultdict(list)
    for name in files:
        if match := OPTIMIZER.fullmatch(name):
            suffix = "_mp_rank_*_optim_states.pt" if ranks == 1 else match[2]
            there[f"{match[1]}*{suffix}"].append(name)
    if not there:
        return
    total = read_ranks(checkpoint.file(above + min(min(parts) for parts in there.values())))[0]
    for name, parts in sorted(there.items()):
        if len(parts) < total:
            raise IncompleteError(f"only {len(parts)} of {total} files {above}{name} are there")


# Rules for specific frameworks


def numbered(template: str, fewest: int = 1) -> Rule:
    """Return a rule that per-rank files are numbered without gaps, and are at least `fewest` if there is any."""
    pattern = re.compile(re.escape(template).replace(r"\{\}", r"(\d+)"))

    def rule(checkpoint: Checkpoint) -> None:
        there = {int(match[1]) for match in map(pattern.fullmatch, checkpoint.names) if match}
        for rank in range(max(len(there), fewest) if there else 0):
            if rank not in there:
                raise IncompleteError(f"{template.format(rank)} is missing")

    return rule


def tracked(tracker: str, is_required: bool = True) -> Rule:
    """Return a check that the file `tracker` in the parent directory names this checkpoint's step or a later one.

    Trainers write that file last (deepspeed/runtime/engine.py, megatron/training/checkpointing.py: save_checkpoint). A
    crash or `save_latest=False` can omit it, so a directory that is unchanged for `PAUSE_SECONDS` passes.
    """

    def rule(checkpoint: Checkpoint) -> None:
        text = checkpoint.read_beside(tracker)
        if checkpoint.is_at_rest:
            return
        if not text and is_required:
            raise IncompleteError(f"{tracker} beside it is missing")
        if text and _number(text) < _number(checkpoint.path.name):
            raise IncompleteError(f"{tracker} beside it still says {text[:80]}")

    return rule


def _number(name: str) -> int:
    """Return the step in a name, or -1 for a name like `release` or `best`."""
    step = step_of(name)
    return -1 if step is None else step


def run_ended(checkpoint: Checkpoint) -> None:
    """Raise IncompleteError unless a wandb run logged its exit, or wrote nothing for `SILENT_SECONDS` (was killed)."""
    _, run = re.split(r"_\d{6}-", checkpoint.path.name, maxsplit=1)
    log = f"run-{run}.wandb"
    size = checkpoint.size_of(log)
    ended = checkpoint.read(log, lambda path: has_exit_record(path, size))
    if not ended and time.time() - checkpoint.tree.mtime_ns / 1e9 < SILENT_SECONDS:
        raise IncompleteError("the run has not ended")


def committed(checkpoint: Checkpoint) -> None:
    """Raise IncompleteError if an Orbax checkpoint has metadata but no commit time and no `commit_success.txt`.
    Orbax writes both after all data (orbax/checkpoint/_src/path/atomicity.py, finalize), but before 0.12.3 wrote that
    file only if it could not rename. The oldest releases wrote no metadata, so only a temporary name marks those.
    """
    metadata = "_CHECKPOINT_METADATA"
    if checkpoint.has("commit_success.txt") or not checkpoint.has(metadata):
        return
    if not checkpoint.read(metadata, read_json).get("commit_timestamp_nsecs"):
        raise IncompleteError("commit_success.txt is missing")


_OF_TRAINER = re.compile(rf"(?:generation_)?config\.json|{_WEIGHTS}|(?:optimizer|scheduler)\.pt")


def trainer_state(checkpoint: Checkpoint) -> None:
    """Hugging Face Trainer: `trainer_state.json` is written last (transformers/trainer.py, _save_checkpoint). A
    restarted run overwrites earlier directories, where the old state file remains until the save ends.
    """
    state = "trainer_state.json"
    step = checkpoint.read(state, read_trainer_state).get("global_step")
    if step != _number(checkpoint.path.name):
        raise IncompleteError(f"{state} belongs to another step")
    saved_ns = checkpoint.mtime_ns(state)
    for name in filter(_OF_TRAINER.fullmatch, sorted(checkpoint.folders[""])):
        if checkpoint.mtime_ns(name) > max(saved_ns + CLOCKS_DIFFER_NS, time.time_ns() - PAUSE_SECONDS * 10**9):
            raise IncompleteError(f"{name} was written after {state}")


def verl(checkpoint: Checkpoint) -> None:
    """verl: saves one role after another, then writes the step to a tracker file (verl/trainer/ppo/ray_trainer.py,
    _save_checkpoint). There is no tracker before the first checkpoint, or with `async_save`.
    """
    if "actor" in checkpoint.names:
        tracked("latest_checkpointed_iteration.txt", is_required=False)(checkpoint)


_ACCELERATE = re.compile(  # accelerate/utils/constants.py; FSDP gathers for long after the model is written
    r"(?:pytorch_model|optimizer|scheduler|sampler)(?:_\d+)?\.bin|model(?:_\d+)?\.safetensors|pytorch_model(?:_fsdp_\d+)?"
)


def random_states(checkpoint: Checkpoint) -> None:
    """Accelerate: each rank writes its random states last (accelerate/checkpointing.py, save_accelerator_state). A
    directory with a `config.json`, or without any of Accelerate's files, comes from another program.
    """
    if "config.json" not in checkpoint.names and any(map(_ACCELERATE.fullmatch, checkpoint.names)):
        checkpoint.size_of("random_states_0.pkl")


def lightning_metadata(checkpoint: Checkpoint) -> None:
    """Require the file that Lightning writes last: `meta.pt` with FSDP, and `latest` with DeepSpeed.

    See `save_checkpoint` in lightning/fabric/strategies/fsdp.py and lightning/fabric/strategies/deepspeed.py.
    """
    if checkpoint.has(".metadata"):
        checkpoint.size_of("meta.pt")
    if any(map(MODEL.fullmatch, checkpoint.folders.get("checkpoint", ()))):
        checkpoint.size_of("latest")


def optimizer_partitions(checkpoint: Checkpoint) -> None:
    """DeepSpeed: require optimizer states if `latest` still names an earlier save that has them.

    They are written after the model states. Without this rule, a save that was killed in between would pass at rest.
    """
    earlier = checkpoint.read_beside("latest")
    if any(map(OPTIMIZER.fullmatch, checkpoint.names)) or not 0 <= _number(earlier) < _number(checkpoint.path.name):
        return
    try:
        earlier_names = os.listdir(checkpoint.path.with_name(earlier))
    except OSError, ValueError:
        return
    if any(map(OPTIMIZER.fullmatch, earlier_names)) and any(map(MODEL.fullmatch, checkpoint.names)):
        raise IncompleteError("its files *_optim_states.pt are missing")


def megatron(checkpoint: Checkpoint) -> None:
    """Require what Megatron-LM writes last: `metadata.json` (megatron/core/dist_checkpointing/serialization.py, save),
    or the tracker file for the legacy format with one directory per rank. The torch rules cover its other formats.

    The format with `metadata.json` is recognized by its common state: a file, or in later releases an entry of a shard.
    Megatron Bridge then adds two files, before its trackers (megatron/bridge/training/checkpointing.py,
    save_checkpoint).
    """
    if any(name.startswith("mp_rank_") for name in checkpoint.names):
        tracked("latest_checkpointed_iteration.txt")(checkpoint)
    elif checkpoint.has("common.pt") or _has_common_state(checkpoint):
        checkpoint.read("metadata.json", read_json)
    tracked_step = _number(checkpoint.read_beside("latest_checkpointed_iteration.txt"))
    if checkpoint.has_sibling(BRIDGE_TRACKER) and tracked_step < _number(checkpoint.path.name):
        checkpoint.size_of("train_state.pt")
        checkpoint.size_of("run_config.yaml")


def _has_common_state(checkpoint: Checkpoint) -> bool:
    """Whether `.metadata` has the key of Megatron's common state (dist_checkpointing/mapping.py, unique_key)."""
    key = b"common_state/shard_0_1"
    return checkpoint.has(".metadata") and checkpoint.read(".metadata", lambda path: contains(path, key))


def olmo_core(checkpoint: Checkpoint) -> None:
    """Require the files by which OLMo-core recognizes a checkpoint (train/checkpoint.py, dir_is_checkpoint)."""
    for path in ("train/rank0.pt", "model_and_optim/.metadata", ".metadata.json"):
        checkpoint.size_of(path)


@dataclass(frozen=True)
class Framework:
    """A training framework: how to recognize its output directories and check that they are complete."""

    name: str
    rules: tuple[Rule, ...]
    folder: str = ""  # a regex for its directory names
    holds: tuple[str, ...] = ()  # regexes that must each match a top-level entry
    still_running: bool = False  # it writes a run log, which is useful before the end and is copied periodically
    last: str = ""  # a regex for its completion marker, which makes the settle time unnecessary

    def made(self, name: str, names: Collection[str]) -> bool:
        if self.folder and re.fullmatch(self.folder, name):
            return True
        return bool(self.holds) and all(any(re.fullmatch(held, each) for each in names) for held in self.holds)

    def has_ended(self, checkpoint: Checkpoint) -> bool:
        """Return whether the framework's completion marker file exists. A copied one (old mtime) does not count."""
        framework = framework_of(checkpoint.path.name, checkpoint.names) or self
        try:
            last = [(checkpoint.path / name).lstat() for name in checkpoint.names if re.fullmatch(framework.last, name)]
        except OSError:
            return False
        return any(status.st_ctime - status.st_mtime < 1 for status in last)

    def lacks(self, checkpoint: Checkpoint) -> str:
        """Return what is missing or broken, as text to follow "is incomplete: ", or "" if nothing is."""
        # Match again, now that more files exist: diffusers uses Accelerate with Trainer names like `checkpoint-500`.
        framework = framework_of(checkpoint.path.name, checkpoint.names) or self
        try:
            if not checkpoint.folders:
                raise IncompleteError("it has no files")
            for rule in framework.rules:
                rule(checkpoint)
        except IncompleteError as lacking:  # file names are untrusted, so escape control characters
            return "".join(each if each.isprintable() else ascii(each)[1:-1] for each in str(lacking))
        return ""


_COUNTED = r"(?:global_?step|step|iter|iteration|epoch|ep|ba|checkpoint|ckpt)s?[-_]?\d+"
_STEP = rf"{_COUNTED}(?:[-_]{_COUNTED})*|.*[-_](?:checkpoint|ckpt)[-_]?\d+|(?:.*-)?(?:step|epoch)=\d+.*"

# The first match wins. Files unique to one framework are better evidence than a name that several use.
FRAMEWORKS = (
    Framework("wandb", (run_ended,), folder=r"(?:offline-)?run-\d{8}_\d{6}-.+", still_running=True),
    Framework(
        "Orbax",
        (committed, whole),
        folder=r".+\.orbax-checkpoint",  # followed by "-tmp" until it is complete
        holds=(r"_(?:CHECKPOINT_)?METADATA|commit_success\.txt|manifest\.ocdbt",),
        last=r"_CHECKPOINT_METADATA|commit_success\.txt",
    ),
    Framework(
        "OLMo-core",
        (olmo_core, whole),
        holds=("model_and_optim",),
        last=r"\.metadata\.json",
    ),
    Framework(
        "Accelerate",
        (random_states, numbered("random_states_{}.pkl"), whole),
        folder=r"checkpoint_(?:0|[1-9]\d*)",
        holds=(r"random_states_\d+\.pkl",),
    ),
    Framework("Megatron-LM", (megatron, whole), folder=r"iter_\d{7,}", last=r"metadata\.json"),
    Framework(
        "DeepSpeed",
        (tracked("latest"), optimizer_partitions, whole),
        folder=r"global_step\d+",
        holds=(r"(?:(?:bf16_)?zero_pp_rank_\d+_)?mp_rank_\d+_(?:model|optim)_states\.pt",),
    ),
    Framework(
        "PyTorch Lightning",
        (lightning_metadata, whole),
        folder=r".+\.ckpt",
        holds=(r"meta\.pt", r"\.metadata"),
        last=r"meta\.pt",
    ),
    Framework("torch.distributed.checkpoint", (whole,), holds=(r".*\.distcp|\.metadata",), last=r"\.metadata"),
    Framework(
        "Hugging Face Trainer",
        (trainer_state, numbered("rng_state_{}.pth", fewest=2), whole),  # one process writes `rng_state.pth`
        folder=r"checkpoint-\d+",
        last=r"rng_state\.pth",  # single process only; with several, one may write after `trainer_state.json`
    ),
    Framework("save_pretrained", (whole,), holds=(r"(?:adapter_)?config\.json", _WEIGHTS)),
    Framework("a trainer", (verl, whole), folder=_STEP),
)


# Selects the few names that identify a framework among thousands.
_IDENTIFYING = re.compile("|".join([_STEP, *(held for framework in FRAMEWORKS for held in framework.holds)]))


def framework_of(name: str, names: Collection[str]) -> Framework | None:
    """Return the framework for a directory with this name and these entries, or None if it is not a checkpoint."""
    identifying = [each for each in names if _IDENTIFYING.fullmatch(each)]
    groups = holds_others(identifying)
    for framework in FRAMEWORKS:
        if framework.made(name, () if groups else identifying):
            return None if groups and framework is FRAMEWORKS[-1] else framework
    return None


def holds_others(names: Collection[str]) -> bool:
    """Return whether one of a directory's entries is named like a checkpoint."""
    return any(re.fullmatch(_STEP, each) for each in names)


_TEMPORARY_PART = re.compile(r"^tmp[-_.]|[-_.]tmp(?:[-_.].*)?$", re.IGNORECASE | re.DOTALL)


def will_be_renamed(name: str, names: Collection[str]) -> bool:
    """Return whether a directory is a checkpoint under a temporary name."""
    own = _TEMPORARY_PART.sub("", name)
    return own != name and framework_of(own, ()) is not None and framework_of(own, names) is not None
