"""With the default kinds, everything below `models/` and `games/` gets copies, and only models are broadcast."""

import json
import os
import struct
from pathlib import Path

import pytest

from node.cli.demo.local_fleet import LocalFleet
from tests.support.clusters.agents import GENEROUS_SECONDS, running

pytestmark = [pytest.mark.slow, pytest.mark.processes]

REPLICAS = {
    "models/policy.zip": "models/policy.zip",
    "models/net.onnx.data": "models/net.onnx.data",
    "models/bert/config.json": "peers/file/models/bert/config.json",
    "games/a.dat": "peers/a/games/a.dat",
}


def write(file: Path, content: bytes) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_bytes(content)


def arrives(fleet: LocalFleet, path: str, content: bytes) -> None:
    file = fleet.nodes["b"].root / path
    fleet.until(lambda: file.is_file() and file.read_bytes() == content, f"b has {path}", GENEROUS_SECONDS)


def test_other_files_get_copies_and_do_not_block_a_model_directory() -> None:
    with running() as fleet:
        root = fleet.nodes["a"].root
        content = json.dumps({"padding": os.urandom(100_000).hex()}).encode()
        for path in (*REPLICAS, "models/net.py", "games/credentials.json"):
            write(root / path, content + path.encode())
        with (root / "games/a.jsonl").open("wb", buffering=0) as log:
            log.write(b"{}\n")
            for path, replica in REPLICAS.items():
                arrives(fleet, replica, content + path.encode())
            arrives(fleet, "peers/a/games/a.jsonl", b"{}\n")

        header = json.dumps({"w": {"dtype": "U8", "shape": [4], "data_offsets": [0, 4]}}).encode()
        weights = struct.pack("<Q", len(header)) + header + bytes(4)
        write(root / "models/bert/config.json", b"{}")
        write(root / "models/bert/model.safetensors", weights)
        arrives(fleet, "models/bert/model.safetensors", weights)
        arrives(fleet, "models/bert/config.json", b"{}")

        assert fleet.ask("b", "where", name="file/models/policy.zip")
        assert fleet.ask("b", "where", name="model/models/net.onnx.data")
        answer = fleet.ask("a", "safe", deadline_seconds=GENEROUS_SECONDS)
        assert answer["lost"] == []
        assert sorted(group["example"] for group in answer["unprotected"]) == [
            "games/credentials.json",
            "models/net.py",
        ]
