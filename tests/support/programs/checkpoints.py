"""Builds small checkpoint files and directories in the formats of ML frameworks, without importing them."""

from __future__ import annotations

import base64
import io
import json
import os
import pickle
import struct
import time
import zipfile
import zlib
from dataclasses import dataclass
from pathlib import Path

from node.saves.frameworks import Checkpoint, framework_of
from storage.archive.tree import read_tree
from tests.support.disks.folders import write_folder

# The `.metadata` that torch 2.13 wrote when two ranks saved one tensor each. Each shard had 1,577 bytes.
REAL_METADATA = zlib.decompress(
    base64.b85decode(
        "c-nnZO>fgc5VdF$H#9+r7KsBwLZYG-N@_PrX^yBA6h%qX4+#l@R%?5mUDdITcU{^_NN~uZ(%x8p7k`Oa+o=NxeDcn`dGp@Pe69TWxng9W+!R"
        "sb(zeIANSKof;<a5$-19hMp=i&Dz#bM@$<@)~_q*EuroN~xxy}U^1bNIA=oY9GcRpK+8uH;833-&9LI*r0f7joQlPD&MV1#S<{Tx0igBfy5R"
        "x^o8ntl*r(b<K#T+d~5k}w>wYb;n4D!GQHM4$j)MXAuJW`P209`V#%ov0h=w1Gy4BlPCzWc2C`9gYu<UJu4^0Y5Y{giwyGaCS}9ZR^UZega~"
        "3p0UW9OVjY2tB+dw#({qP)2A8vJ|_Z9KGhwv`l{y7A_ZgW;M9T1*^1WlI@+N3w14`5KDwcgwJiFiETEgvd#ixHD5>erAEc>l!~qUNlAy(gXo"
        "q&@ikj4%D@gNPd6_n3b75l;dgQY7vf_V&IqL<>D$7zsL)LPGOa8#h^Zy=}&jP})xF9nn8>krFAoQcMRWl(0?Dc}67z?Ul$U;^|=*Eg3>&5{I"
        "r;r<M*HVWLi(!oOF;0dCJzkbX-xYxOn#=y3i+;#RmZqUkT5or4X|YS{N;8OgaGY9Xz#Jv(lZdm+iPj7!SO<@B%eE{lU%bgNIMNl*Tx@r3vWr"
        "`tj?-^-?Y;e$)9t-%_4?Q%dp+#+_xn%)NAKx^u{39qm%`lO>R`a;1xa{z_Eo!WwJnIXe*tA2dl>"
    )
)


@dataclass
class _StorageInfo:
    """Mimics the class in torch/distributed/checkpoint/filesystem.py. Readers identify it by its name."""

    relative_path: str
    offset: int
    length: int


def metadata(shards: dict[str, int]) -> bytes:
    """Return a `.metadata` that lists these files, each with two pieces that end at the file's size."""
    pieces = [piece for name, size in shards.items() for piece in ((name, 0, size // 2), (name, size // 2, size // 2))]
    return pickle.dumps({"storage_data": {place: _StorageInfo(*piece) for place, piece in enumerate(pieces)}})


def safetensors(tensors: dict[str, int]) -> bytes:
    """Return a safetensors file with tensors of these sizes in bytes."""
    at, header = 0, dict[str, object](__metadata__={"format": "pt"})
    for name, size in tensors.items():
        header[name] = {"dtype": "U8", "shape": [size], "data_offsets": [at, at + size]}
        at += size
    packed = json.dumps(header).encode()
    return struct.pack("<Q", len(packed)) + packed + bytes(at)


def saved(content: object) -> bytes:
    """Return the content in the format of `torch.save`. A ZipInfo has a fixed date, so the bytes never vary."""
    packed = io.BytesIO()
    with zipfile.ZipFile(packed, "w") as archive:
        archive.writestr(zipfile.ZipInfo("archive/data.pkl"), pickle.dumps(content, protocol=2))
        archive.writestr(zipfile.ZipInfo("archive/data/0"), bytes(64))
        archive.writestr(zipfile.ZipInfo("archive/version"), "3\n")
    return packed.getvalue()


def wandb_log(*records: bytes) -> bytes:
    """Return a wandb run log (LevelDB's log format), in which a record may span several blocks."""
    log = bytearray(struct.pack("<4sHB", b":W&B", 0xBEE1, 0))
    for record in records:
        rest, begun = record, False
        while rest or not begun:
            if -len(log) % 32_768 < 7:
                log += bytes(-len(log) % 32_768)
            space = 32_768 - len(log) % 32_768 - 7
            part, rest = rest[:space], rest[space:]
            log += struct.pack("<IHB", 0, len(part), (3 if rest else 4) if begun else (2 if rest else 1)) + part
            begun = True
    return bytes(log)


WEIGHTS = safetensors({"w": 300, "b": 20})
STATE = saved({"step": 5})
SHARDS = {"__0_0.distcp": bytes(1000), "__1_0.distcp": bytes(800)}
SHARDED = SHARDS | {".metadata": metadata({name: len(content) for name, content in SHARDS.items()})}
PARTITION = saved({"optimizer_state_dict": {"partition_count": [2, 2]}, "ds_version": "0.18"})
EXIT = b"\x08\x46\x82\x01\x02\x22\x00\x92\x01\x02\x10\x01"  # record 70: control, and an exit after one second


def below(folder: str, files: dict[str, bytes]) -> dict[str, bytes]:
    return {f"{folder}/{name}": content for name, content in files.items()}


# For each framework: the checkpoint directory below the watched root, and all files of a complete save.
COMPLETE: dict[str, tuple[str, dict[str, bytes]]] = {
    "wandb": (
        "wandb/offline-run-20261221_092246-1pyrmq9e",
        {"run-1pyrmq9e.wandb": wandb_log(b"\x08\x01", EXIT), "files/requirements.txt": b"torch\n"},
    ),
    "Orbax": (
        "checkpoints/100",
        {
            "_CHECKPOINT_METADATA": b'{"item_handlers": {}, "commit_timestamp_nsecs": 1797844982252356014}',
            "commit_success.txt": b"Checkpoint commit was successful to /checkpoints/100",
            "default/manifest.ocdbt": b"manifest",
            "default/d/954e641f3673999df269aa7f4c1833c8": b"data",
        },
    ),
    "OLMo-core": (
        "run/step1000",
        {".metadata.json": b"{}", "train/rank0.pt": STATE, **below("model_and_optim", SHARDED)},
    ),
    "Accelerate": (
        "checkpoints/checkpoint_3",
        {"model.safetensors": WEIGHTS, "optimizer.bin": STATE, "custom_checkpoint_0.pkl": STATE}
        | {f"random_states_{rank}.pkl": STATE for rank in range(3)},
    ),
    "Megatron-LM": ("checkpoints/iter_0001000", {"common.pt": STATE, "metadata.json": b"{}", **SHARDED}),
    "DeepSpeed": (
        "checkpoints/global_step100",
        {"mp_rank_00_model_states.pt": STATE, "../latest": b"global_step100"}
        | {f"bf16_zero_pp_rank_{rank}_mp_rank_00_optim_states.pt": PARTITION for rank in range(2)},
    ),
    "PyTorch Lightning": ("checkpoints/epoch=3-step=100.ckpt", {"meta.pt": STATE, **SHARDED}),
    "torch.distributed.checkpoint": ("checkpoints/step-1000", SHARDED),
    "Hugging Face Trainer": (
        "checkpoints/checkpoint-500",
        {
            "config.json": b"{}",
            "model.safetensors": WEIGHTS,
            "optimizer.pt": STATE,
            "rng_state_0.pth": STATE,
            "rng_state_1.pth": STATE,
            "trainer_state.json": b'{"global_step": 500, "best_metric": NaN}',
        },
    ),
    "save_pretrained": (
        "models/final",
        {"config.json": b"{}"}
        | {f"model-0000{part}-of-00002.safetensors": safetensors({f"w{part}": 99}) for part in (1, 2)}
        | {
            "model.safetensors.index.json": json.dumps(
                {"weight_map": {f"w{part}": f"model-0000{part}-of-00002.safetensors" for part in (1, 2)}}
            ).encode()
        },
    ),
    "a trainer": (
        "checkpoints/global_step_100",  # verl
        {f"actor/model_world_size_2_rank_{rank}.pt": STATE for rank in range(2)} | {"data.pt": STATE},
    ),
}


def set_back(folder: Path, seconds: float) -> None:
    """Set the modification time of every file in a directory to `seconds` ago."""
    for path in filter(Path.is_file, folder.rglob("*")):
        os.utime(path, (time.time() - seconds, time.time() - seconds))


def write_checkpoint(root: Path, writer: str) -> Path:
    """Write a complete checkpoint in this framework's format, and return its directory."""
    place, files = COMPLETE[writer]
    (root / place).mkdir(parents=True)
    return write_folder(root / place, files)


def named_writer(folder: Path) -> str:
    writer = framework_of(folder.name, Checkpoint(folder, read_tree(folder)).names)
    return writer.name if writer else ""


def lacks(folder: Path) -> str:
    """Return what the framework's completeness check finds missing in a directory."""
    checkpoint = Checkpoint(folder, read_tree(folder))
    writer = framework_of(folder.name, checkpoint.names)
    assert writer is not None, folder
    return writer.lacks(checkpoint)
