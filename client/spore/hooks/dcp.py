"""A storage reader for torch.distributed.checkpoint (DCP) that downloads only the byte ranges that this rank loads.

    dcp.load(state, storage_reader=SporeReader("checkpoint/checkpoints/run7/step-100"))

The file format is that of `FileSystemWriter` in torch/distributed/checkpoint/filesystem.py.
"""

from __future__ import annotations

import dataclasses
import io
import math
import pickle
import re
from collections import ChainMap
from collections.abc import Collection, Sequence
from contextlib import closing
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.checkpoint import FileSystemReader
from torch.distributed.checkpoint.metadata import Metadata, MetadataIndex, StorageMeta
from torch.distributed.checkpoint.planner import LoadItemType

from spore.connection import Location
from spore.errors import Refused, SporeError
from spore.names import Named, name_of
from spore.ranges import Range, Reader

METADATA = ".metadata"
NAMED_MAX = 10  # ranks in an error message
_RANK_FILE = re.compile(r"__(\d{1,6})(?:\.metadata|_\d+\.distcp)")


class SporeReader(FileSystemReader):  # type: ignore[misc]  # torch is not installed with the client
    """Loads a checkpoint from the cluster, at any world size. Like DCP itself, it unpickles the checkpoint's metadata.

    `name` is an artifact, or a directory in one or in a watched directory; `version` is a prefix of its digest. A save
    with `use_collectives=False` does not record its world size. Give it as `saved_world_size` to detect that the last
    ranks are missing even if they had no shard of any tensor; a multi-host checkpoint does not need it.
    """

    def __init__(
        self,
        name: Named | None,
        *,
        version: str | None = None,
        saved_world_size: int = 0,
        directory: Location | None = None,
        **options: Any,
    ) -> None:
        super().__init__(".", **options)
        self._name, self._version = name_of(name).removeprefix("spore://"), version
        self._saved_world_size, self._directory = saved_world_size, directory
        self._reader: Reader | None = None
        self.read_bytes = 0  # what this rank has requested from the agent

    @property
    def checkpoint_id(self) -> str:
        return f"spore://{self._name}"

    @classmethod
    def validate_checkpoint_id(cls, checkpoint_id: object) -> bool:
        return str(checkpoint_id).startswith("spore://")

    def reset(self, checkpoint_id: object = None) -> None:
        super().reset()
        if checkpoint_id and (name := str(checkpoint_id).removeprefix("spore://")) != self._name:
            self._name, self._version = name, None
        self._reader = None

    def _opened(self) -> Reader:
        """Return the reader, which stays with one version until `reset`."""
        self._reader = self._reader or Reader(self._name, version=self._version, directory=self._directory)
        return self._reader

    def read_metadata(self, *_: Any, **options: Any) -> Metadata:
        """Return the metadata of the whole checkpoint. Raises SporeError if a rank or a file is missing."""
        with closing(self._opened()) as reader:
            sizes = reader.files()
            paths = [METADATA] if METADATA in sizes else self._rank_metadata(sizes, reader.facts.get("world", 0))
            parts = [pickle.loads(each) for each in reader.read((path, 0, sizes[path]) for path in paths)]  # noqa: S301
        self.read_bytes += sum(sizes[path] for path in paths)
        metadata = parts[0]
        if METADATA not in sizes:
            own = options.get("rank", dist.get_rank() if dist.is_initialized() else 0) % len(parts)
            metadata, uncovered = _merged([*parts[own:], *parts[:own]])
            if uncovered:  # DCP would silently leave the rest of such a tensor as it was
                raise self._incomplete(f"a rank with a shard of {uncovered[0]} is missing")
        for path, offset, length in map(_range_of, metadata.storage_data.values()):
            if "/" not in path and offset + length > sizes.get(path, -1):
                raise self._incomplete(f"{path} is {'too short' if path in sizes else 'missing'}")
        metadata.storage_meta = getattr(metadata, "storage_meta", None) or StorageMeta()
        metadata.storage_meta.load_id = self.load_id
        return metadata

    def _rank_metadata(self, paths: Collection[str], world: int) -> list[str]:
        """Return the metadata files of a save without collectives, in rank order."""
        ranks = [int(match[1]) for match in map(_RANK_FILE.fullmatch, paths) if match]
        if not ranks:
            raise Refused(f"{self._name} is not a directory that torch.distributed.checkpoint wrote; see `spore ls`")
        wanted = [f"__{rank}{METADATA}" for rank in range(max(max(ranks) + 1, world, self._saved_world_size))]
        missing = [str(rank) for rank, path in enumerate(wanted) if path not in paths]
        if len(missing) == len(wanted):
            raise self._incomplete(f"{METADATA} is missing")
        if missing:
            more = " and others" * (len(missing) > NAMED_MAX)
            raise self._incomplete(f"the metadata of rank {', '.join(missing[:NAMED_MAX])}{more} is missing")
        return wanted

    def _incomplete(self, why: str) -> SporeError:
        return SporeError(
            f"{self._name} is incomplete: {why}; load an earlier checkpoint", code="checkpoint_incomplete"
        )

    def prepare_local_plan(self, plan: Any) -> Any:
        return dataclasses.replace(plan, storage_data=self._opened().digest)

    def prepare_global_plan(self, plans: list[Any]) -> list[Any]:
        if len({plan.storage_data for plan in plans}) > 1:
            raise SporeError(
                f"the ranks found different versions of {self._name}; give all of them the same version=",
                code="superseded",
            )
        return plans

    def read_data(self, plan: Any, planner: Any) -> Any:
        """Load each item as soon as it has arrived. An item that several requests need is downloaded once."""
        requests: dict[Range, list[Any]] = {}
        for request in plan.items:
            requests.setdefault(_range_of(self.storage_data[request.storage_index]), []).append(request)
        ranges = sorted(requests)
        with closing(self._opened()) as reader:
            reader.stream(ranges, lambda index, content: self._load(requests[ranges[index]], content, planner))
        self.read_bytes += sum(each.length for each in ranges)
        done = torch.futures.Future()
        done.set_result(None)
        return done

    def _load(self, requests: list[Any], content: io.BytesIO, planner: Any) -> None:
        first = requests[0]
        if transforms := getattr(self.storage_data[first.storage_index], "transform_descriptors", None):
            content = io.BytesIO(self.transforms.transform_load_stream(first, transforms, content).read(-1))
        if first.type == LoadItemType.BYTE_IO:
            for request in requests:
                planner.load_bytes(request, io.BytesIO(content.getvalue()))
            return
        stored = torch.load(content, map_location="cpu", weights_only=True)
        for request in requests:
            piece, target = stored, planner.resolve_tensor(request).detach()
            for dimension, (offset, length) in enumerate(zip(request.storage_offsets, request.lengths)):
                piece = piece.narrow(dimension, offset, length) if length < piece.size(dimension) else piece
            if target.size() != piece.size():
                raise Refused(f"{request.storage_index.fqn} has the size {piece.size()}, not {target.size()}")
            target.copy_(piece)
            planner.commit_tensor(request, target)


def _range_of(info: Any) -> Range:
    return Range(info.relative_path, info.offset, info.length)


def _merged(parts: Sequence[Metadata]) -> tuple[Metadata, list[str]]:
    """Combine the ranks' metadata, and list the tensors that the ranks' shards do not cover.

    Without collectives, every rank saves the values that are not sharded, and those may differ, like the state of a
    random generator. The earliest of `parts` takes precedence.
    """
    values: dict[str, Any] = {}
    places: dict[MetadataIndex, Any] = {}
    lacking: dict[str, int] = {}  # elements, by tensor
    for part in parts:
        for key, stored in part.state_dict_metadata.items():
            if key not in values and hasattr(stored, "chunks") and math.prod(stored.size):
                values[key], lacking[key] = dataclasses.replace(stored, chunks=[]), math.prod(stored.size)
            elif key not in values:
                values[key] = stored
            if lacking.get(key, 0) <= 0 or getattr(stored, "size", None) != values[key].size:
                continue
            for chunk in stored.chunks:
                index, count = MetadataIndex(key, chunk.offsets), math.prod(chunk.sizes)
                if count and index not in places:  # an empty shard may have the offset of a real one
                    places[index], lacking[key] = part.storage_data[index], lacking[key] - count
                    values[key].chunks.append(chunk)
        for index, info in part.storage_data.items():
            if index.fqn not in lacking:
                places.setdefault(index, info)
    mappings = [part.planner_data for part in parts]
    merged = dict(ChainMap(*mappings)) if all(isinstance(each, dict) for each in mappings) else mappings[0]
    whole = dataclasses.replace(parts[0], state_dict_metadata=values, storage_data=places, planner_data=merged)
    return whole, [key for key, count in lacking.items() if count > 0]
