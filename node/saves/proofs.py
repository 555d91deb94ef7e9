"""Reads from one host's share of a checkpoint what it contributes to the proof that all ranks have finished.

The host of rank 0 *lists* the files that must exist on some host, and every host states which of them are *present*. A
save is whole when both sides are equal. No rule depends on which ranks a host has, because not every launcher tells.
"""

import re
from collections import Counter, defaultdict
from dataclasses import dataclass, field

from node.saves import frameworks
from node.saves.formats import read_ranks, read_shards
from node.saves.frameworks import (
    MODEL,
    OPTIMIZER,
    Checkpoint,
    Files,
    IncompleteError,
    check_order,
    check_sizes,
    framework_of,
    intact,
)
from node.saves.namesakes import is_foreign
from protocol.shares.records import Job, Proof

RANKS_MAX = 1 << 20  # a file's name or content can state any number, and no job has that many ranks
THERE = 1  # in place of a size that no metadata states

_SHARD = re.compile(r"__(\d+)_\d+\.distcp")  # torch/distributed/checkpoint/filesystem.py
_RANK_METADATA = re.compile(r"(__)(\d+)(\.metadata)")
_VERL = re.compile(r"(.*_world_size_(\d+)_rank_)(\d+)(\..*)")  # verl/utils/checkpoint/fsdp_checkpoint_manager.py
_EACH_RANK = re.compile(r"(rng_state_|random_states_)(\d+)(\.pth|\.pkl)")  # Hugging Face Trainer; Accelerate
_ANY_RANK = re.compile(r"(\D*(?<!mp_)(?<![a-z])rank[-_=]?)\d+(\D*)")
NAMES_A_RANK = re.compile(r"(?<!mp_)(?<![a-z])rank[-_=]?\d|^__\d+[_.]|^(?:rng_state|random_states)_\d")
# The rules about files that only the host of rank 0 writes.
_OF_FIRST_HOST = (
    *(frameworks.trainer_state, frameworks.random_states, frameworks.lightning_metadata),
    *(frameworks.megatron, frameworks.olmo_core),
)


def is_share(checkpoint: Checkpoint) -> bool:
    """Whether every host writes a directory. Without files named after ranks, the first host may write it alone."""
    return any(NAMES_A_RANK.search(name) for files in checkpoint.folders.values() for name in files)


def proof_of(checkpoint: Checkpoint, job: Job) -> Proof:
    """Return this host's side of the proof. Raises IncompleteError if its own files show that they are unfinished."""
    if not checkpoint.folders:
        raise IncompleteError("it has no files")
    intact(checkpoint)
    share = _Share(checkpoint, job)
    for folder, files in checkpoint.folders.items():
        above = f"{folder}/" if folder else ""
        share.add_shards(above, files)
        share.add_numbered(above, files)
        share.add_deepspeed(above, files)
        share.add_verl(above, files)
    framework = framework_of(checkpoint.path.name, checkpoint.names)
    rules = () if framework is None or is_foreign(checkpoint) else framework.rules
    for rule in rules:
        on_each_host = rule is frameworks.trainer_state and checkpoint.has("training_args.bin")  # `save_on_each_node`
        if rule in _OF_FIRST_HOST and (share.listed or on_each_host):
            rule(checkpoint)
    return Proof.of(share.listed, share.present)


@dataclass(slots=True)
class _Share:
    """Collects both sides of the proof, one directory at a time. `above` is the directory's path with a slash."""

    checkpoint: Checkpoint
    job: Job
    listed: dict[str, int] = field(default_factory=dict)
    present: dict[str, int] = field(default_factory=dict)

    def add_shards(self, above: str, files: Files) -> None:
        """torch.distributed.checkpoint: `.metadata`, which rank 0 writes last, gives the size of every shard.

        Without collectives each rank writes a `__R.metadata` for its own shards, and `add_numbered` counts those.
        """
        checkpoint = self.checkpoint
        shards = {name: int(match[1]) for name in files if (match := _SHARD.fullmatch(name))}
        indexes = [name for name in files if _RANK_METADATA.fullmatch(name)]
        if indexes and ".metadata" not in files:
            for rank in sorted(set(shards.values())):
                checkpoint.size_of(f"{above}__{rank}.metadata")
            for index in indexes:
                check_sizes(checkpoint, above, checkpoint.read(above + index, read_shards))
            check_order(checkpoint, above, shards, indexes)
            return
        self.present |= {above + name: checkpoint.size_of(above + name) for name in shards}
        if ".metadata" in files or 0 in shards.values():
            ends = checkpoint.read(f"{above}.metadata", read_shards)
            check_sizes(checkpoint, above, {name: end for name, end in ends.items() if name in shards})
            check_order(checkpoint, above, shards, [".metadata"])
            self.listed |= {above + name: end for name, end in ends.items()}

    def add_numbered(self, above: str, files: Files) -> None:
        """Count the files of which every rank writes one, and which do not record the world size."""
        families: dict[tuple[str, str], set[int]] = defaultdict(set)
        for name in files:
            if match := _EACH_RANK.fullmatch(name) or (".metadata" not in files and _RANK_METADATA.fullmatch(name)):
                families[match[1], match[3]].add(int(match[2]))
        for (before, after), ranks in families.items():
            self._require_each_rank(f"{above}{before}*{after}", len(ranks))
            self._add_family(above + before, after, ranks, self._world(len(ranks)))
        # In a script's own layout, a single file such as `ema_rank0.pt` need not have namesakes.
        for pattern, count in Counter(f"{m[1]}*{m[2]}" for m in map(_ANY_RANK.fullmatch, files) if m).items():
            if count > 1:
                self._require_each_rank(above + pattern, count)

    def _require_each_rank(self, pattern: str, count: int) -> None:
        if count < len(self.job.ranks):
            raise IncompleteError(f"only {count} of this host's {len(self.job.ranks)} files {pattern} are there")

    def _world(self, ranks_here: int) -> int:
        """Return the world size. If the launcher has not stated it, every host must have as many ranks as this one."""
        job = self.job
        return job.world if job.world > job.hosts else ranks_here * job.hosts

    def _add_family(self, before: str, after: str, ranks: set[int], world: int) -> None:
        self.present |= {f"{before}{rank}{after}": THERE for rank in ranks}
        if 0 in ranks:
            self.listed |= {f"{before}{rank}{after}": THERE for rank in range(min(world, RANKS_MAX))}

    def add_deepspeed(self, above: str, files: Files) -> None:
        """DeepSpeed: each rank writes its optimizer states last, and the model states of rank 0 have both world sizes.

        `latest` proves nothing, because it is written before the last barrier (runtime/engine.py, save_checkpoint).
        """
        states = [match for name in files if (match := OPTIMIZER.fullmatch(name))]
        self.present |= {above + match[0]: THERE for match in states}
        first = next((match for match in states if match[0].endswith("_0_mp_rank_00_optim_states.pt")), None)
        if first is None:
            return
        model = min(filter(MODEL.fullmatch, files), default="mp_rank_00_model_states.pt")
        self.checkpoint.size_of(above + model)
        data, models = read_ranks(self.checkpoint.file(above + model))
        models = max(1, models)
        data = data or read_ranks(self.checkpoint.file(above + first[0]))[0] or self._world(len(states)) // models
        # See `frameworks._check_partitions`. The ranks of one sequence are adjacent, and usually on one host.
        sequence_ranks = len({match[2] for match in states}) if models == 1 else 1
        for number in range(min(data * models, RANKS_MAX)):
            second = number // data + number % sequence_ranks
            self.listed[f"{above}{first[1]}{number % data}_mp_rank_{second:02d}_optim_states.pt"] = THERE

    def add_verl(self, above: str, files: Files) -> None:
        """verl: the names have the world size. The driver, on any host, writes `data.pt` after all roles.

        See verl/trainer/ppo/ray_trainer.py, _save_checkpoint. `fsdp_config.json` is written before the barrier.
        """
        families: dict[tuple[str, int, str], set[int]] = defaultdict(set)
        for match in filter(None, map(_VERL.fullmatch, files)):
            families[match[1], int(match[2]), match[4]].add(int(match[3]))
        for (before, world, after), ranks in families.items():
            self._add_family(above + before, after, ranks, world)
            if above == "actor/" and 0 in ranks:
                self.listed["data.pt"] = THERE
            if above == "actor/" and self.checkpoint.has("data.pt"):
                self.present["data.pt"] = THERE
