"""Tests a SkyPilot task with bucket mounts: inputs are downloaded once, and outputs are uploaded as configured."""

import re
import signal
from pathlib import Path

import pytest
import yaml

from tests.support.agents import GENEROUS_SECONDS, running, signalled
from tests.support.buckets import s3_store
from tests.support.folders import read_folder

pytestmark = pytest.mark.processes
TASK = """envs: {{RUN: {outputs}}}
file_mounts:
  ~/data: {data}/set
  ~/again: {{source: '{data}/set/', mode: mount_cached}}
  ~/vocab.txt: {data}/vocab
  ~/outputs: {{name: $RUN, store: s3, mode: MOUNT}}
"""
DATA = {".gitignore": b"*.bin", "a b/1.bin": b"one", "2.bin": b"two"}


def test_a_task_reads_its_buckets_once_and_writes_back(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with s3_store() as store, running({"desk": {}, "gpu-1": {}, "gpu-2": {}}, env=store.env) as fleet:
        data, outputs = store.new_bucket(), store.new_bucket()
        for name, value in {**store.env, "XDG_CACHE_HOME": tmp_path, "XDG_STATE_HOME": tmp_path}.items():
            monkeypatch.setenv(name, str(value))
        for name, content in {**DATA, ".spore/README.txt": b"ours", ".spore-mirror/ledger": b"ours"}.items():
            store.write(f"{data}/set/{name}", content)
        store.write(f"{data}/vocab", b"words")
        (tmp_path / "task.yaml").write_text(TASK.format(data=data, outputs=outputs[5:]))
        command = ("mirror", "--task", str(tmp_path / "task.yaml"), "gpu-*", "--once")

        def holds(node: str, place: str) -> dict[str, bytes]:
            found = read_folder(fleet.nodes[node].folder / "workspace" / place)
            return {path: content for path, content in found.items() if ".spore-mirror" not in path}

        assert "would be fetched" in fleet.spore("desk", *command, "--dry-run", check=False).stderr
        assert store.gate.seen == []
        first = fleet.spore("desk", *command, check=False)
        assert first.returncode == 1
        assert holds("gpu-1", "data") == holds("gpu-2", "data") == holds("gpu-2", "again") == DATA
        assert holds("gpu-1", "")["vocab.txt"] == b"words"

        (entry,) = re.findall(r"~/outputs is skipped: .* add (\{.*\}) to", first.stderr)
        for name, node in fleet.nodes.items():
            text = fleet.hosts_file(allowed_external_storage=[yaml.safe_load(entry)])
            (node.folder / "distributed_hosts.yaml").write_text(text)
            signalled(fleet, name, signal.SIGHUP)
        store.sdk.delete_object(Bucket=data[5:], Key="set/a b/1.bin")
        assert f"goes to {outputs}" in fleet.spore("desk", *command).stderr
        assert sorted(holds("gpu-2", "data")) == [".gitignore", "2.bin"]
        assert [asked.method for asked in store.gate.seen if asked.key.endswith("/2.bin")].count("GET") == 1

        link = fleet.nodes["gpu-2"].folder / "workspace/outputs"
        fleet.until(link.is_symlink, "the link is made", GENEROUS_SECONDS)
        (link / "result.txt").write_text("42")
        fleet.spore("gpu-2", "safe", "--outside", "--deadline", str(GENEROUS_SECONDS))
        assert store.contents(outputs)["result.txt"] == b"42"
