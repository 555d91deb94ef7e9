"""Tests a SkyPilot task with bucket mounts: inputs are downloaded once, and outputs are uploaded as configured."""

import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.clusters.agents import GENEROUS_SECONDS, running, signalled
from tests.support.components.mirrors import read, write
from tests.support.disks.folders import read_folder
from tests.support.servers.buckets import STORES, s3_store
from tests.support.servers.gates import Asked, Reply, error

pytestmark = pytest.mark.processes
TASK = """envs: {{RUN: {outputs}}}
file_mounts:
  ~/data: {data}/set
  ~/again: {{source: '{data}/set/', mode: mount_cached}}
  ~/vocab.txt: {data}/vocab
  ~/outputs: {{name: $RUN, store: s3, mode: MOUNT}}
"""
DATA = {".gitignore": b"*.bin", "a b/.skyignore": b"*.bin", "a b/1.bin": b"one", "2.bin": b"two"}


@pytest.mark.main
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

        assert "~/outputs is skipped" in first.stderr
        entry = {"url": outputs, "folder": "outputs", "link": "~/outputs"}  # as 0.5.0 advised
        for name, node in fleet.nodes.items():
            text = fleet.hosts_file(allowed_external_storage=[entry])
            (node.folder / "distributed_hosts.yaml").write_text(text)
            signalled(fleet, name, signal.SIGHUP)
        store.sdk.delete_object(Bucket=data[5:], Key="set/a b/1.bin")
        assert f"goes to {outputs}" in fleet.spore("desk", *command).stderr
        assert sorted(holds("gpu-2", "data")) == [".gitignore", "2.bin", "a b/.skyignore"]
        assert [asked.method for asked in store.gate.seen if asked.key.endswith("/2.bin")].count("GET") == 1

        link = fleet.nodes["gpu-2"].folder / "workspace/outputs"
        fleet.until(link.is_symlink, "the link is made", GENEROUS_SECONDS)
        (link / "result.txt").write_text("42")
        fleet.spore("gpu-2", "safe", "--outside", "--deadline", str(GENEROUS_SECONDS))
        assert store.contents(outputs)["result.txt"] == b"42"


def test_a_node_mounts_a_bucket_after_the_printed_command(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    out, url = tmp_path / "out", "s3://saves"
    task = f"file_mounts: {{{out}: {{name: saves}}, {tmp_path}/far.py: {tmp_path}/a.py}}"
    write(tmp_path, {"task.yaml": task.encode(), "a.py": b"code"})
    command = ("mirror", "--task", str(tmp_path / "task.yaml"), "gpu", "--once")
    with s3_store() as store, running({"desk": {}, "gpu": {}}, env=store.env) as fleet:
        for name, value in store.env.items():
            monkeypatch.setenv(name, value)
        monkeypatch.delenv("AWS_PROFILE")  # boto3 rejects an empty one
        first = fleet.spore("desk", *command, check=False)
        assert first.returncode != 0
        assert not out.exists()
        (printed,) = re.findall(r"run `spore (.*--configure)`", first.stderr)
        fleet.spore("desk", *shlex.split(printed))
        assert (tmp_path / "far.py").read_bytes() == b"code"

        saved = {"checkpoint-1/model.safetensors": b"one", ".hydra/config.yaml": b"", "last.pt": b"one"}
        write(out, saved)
        fleet.until(lambda: store.contents(url) == saved, "the agent uploads", GENEROUS_SECONDS)
        fleet.kill("gpu")
        fleet.start("gpu")
        write(out, {"last.pt": b"two"})
        saved["last.pt"] = b"two"
        fleet.until(lambda: store.contents(url) == saved, "the restarted agent uploads", GENEROUS_SECONDS)

        with (out / "last.pt").open("wb") as file:
            assert "last.pt" in fleet.spore("gpu", "safe", check=False).stdout
            assert store.contents(url) == saved
            file.write(b"two")
        store.sdk.delete_object(Bucket="saves", Key=".hydra/config.yaml")
        assert "bucket" in fleet.spore("gpu", "safe", "--outside").stdout.splitlines()[0].rpartition("/")[2]
        assert store.contents(url) == saved
        store.write(f"{url}/last.pt", b"six")
        assert not fleet.ask("gpu", "safe", deadline_seconds=GENEROUS_SECONDS)["safe"]

        shutil.rmtree(out / "checkpoint-1")
        log = fleet.nodes["gpu"].log
        fleet.until(lambda: "deleted files stay" in log.read_text(), "the agent warns", GENEROUS_SECONDS)

        shutil.rmtree(out)
        write(fleet.nodes["gpu"].folder, {"workspace/other/secret": b"private"})
        out.symlink_to(fleet.nodes["gpu"].folder / "workspace/other")
        assert "become a symlink" in fleet.spore("gpu", "safe", check=False).stdout
        shutil.rmtree(out.resolve())
        out.unlink()
        fleet.until(fleet.meshed, "the nodes are connected", GENEROUS_SECONDS)
        fleet.spore("desk", *command)
        assert read(out) == saved | {"last.pt": b"six"}
        store.gate.fail(1000, error(403, "AccessDenied"))
        assert not fleet.ask("gpu", "safe", deadline_seconds=GENEROUS_SECONDS)["safe"]


def over_ssh(folder: Path, host: str, *more: str) -> list[str]:
    """Return the command that mirrors task.yaml to a host whose home is a subdirectory."""
    (folder / host).mkdir(exist_ok=True)
    ssh = shlex.join(["sh", "-c", f'for last; do :; done; HOME={folder / host} exec sh -c "$last"', "ssh"])
    spore = str(Path(sys.executable).with_name("spore"))
    return [spore, "mirror", "--task", "task.yaml", f"me@{host}", "--ssh", ssh, *more]


@pytest.mark.parametrize("scheme", ["s3", *(pytest.param(each, marks=pytest.mark.soak) for each in ("gs", "az"))])
def test_a_job_moves_between_ssh_hosts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, scheme: str) -> None:
    kind = {"gs": "gcs", "az": "azure"}.get(scheme, scheme)
    mounts = f"out: {{name: saves, store: {kind}, source: [seed/last]}}, out/key: prod/a, ./conf/: prod"
    files = {"code/conf/a": b"debug", "code/conf/b": b"b", "prod/a": b"prod", "seed/last": b"0"}
    write(tmp_path, {**files, "task.yaml": f"workdir: code\nfile_mounts: {{{mounts}}}".encode()})
    one, two, url = tmp_path / "one/sky_workdir/out", tmp_path / "two/sky_workdir/out", f"{scheme}://saves"

    def mirror(host: str, *more: str) -> int:
        return subprocess.run(over_ssh(tmp_path, host, "--once", *more), cwd=tmp_path, check=False).returncode

    with STORES[scheme]() as store:
        for name, value in {**store.env, "XDG_CACHE_HOME": tmp_path, "XDG_STATE_HOME": tmp_path}.items():
            monkeypatch.setenv(name, str(value))
        monkeypatch.delenv("AWS_PROFILE", raising=False)
        assert mirror("one") == 0  # without the bucket, this copies its source
        assert mirror("one", "--configure") == 0
        assert read(one.parent) == {"conf/a": b"prod", "conf/b": b"b", "out/last": b"0", "out/key": b"prod"}
        saved = {"last": b"1", "step-1/w": b"1", "best": b"1"}
        with subprocess.Popen(over_ssh(tmp_path, "one"), cwd=tmp_path, stdout=subprocess.PIPE, text=True) as live:
            try:
                assert live.stdout is not None
                next(line for line in live.stdout if "/out " in line or "/conf " in line)
                write(one, saved)
                while store.contents(url) != saved:
                    assert live.stdout.readline()
                (one / "best").unlink()
                next(line for line in live.stdout if "deleted files stay in the bucket" in line)
            finally:
                live.terminate()
        assert store.contents(url) == saved

        write(tmp_path, {"code/out/hidden by the bucket": b""})
        write(two, {"notes": b"private"})
        assert mirror("two") == 1
        assert store.contents(url) == saved
        assert mirror("two", "--take-over") == 0
        assert read(two) == {**saved, "notes": b"private", "key": b"prod"}
        shutil.rmtree(two / "step-1")
        write(two, {"last": b"2", "best": b"2"})
        assert mirror("two") == 0
        assert not (two / "step-1").exists()

        (one / "last").chmod(0o600)  # the first machine returns with old files and a new one
        write(one, {"best": b"3", "notes": b"old"})
        os.utime(one / "notes", (1, 1))
        assert mirror("one") == 0
        assert read(one) == {"last": b"2", "best": b"3", "step-1/w": b"1", "notes": b"private", "key": b"prod"}
        assert sorted(store.contents(f"{url}/.spore/versions").values()) == [b"2", b"old"]


def test_half_a_checkpoint_and_a_huge_bucket_are_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def mirror(host: str) -> str:
        done = subprocess.run(over_ssh(tmp_path, host, "--once"), cwd=tmp_path, capture_output=True, check=False)
        return f"exit {done.returncode}: {(done.stdout + done.stderr).decode()}"

    def vanish(asked: Asked, forward: Callable[[], Reply]) -> Reply:
        uploader.kill()
        return error(403, "AccessDenied")

    def inflate(asked: Asked, forward: Callable[[], Reply]) -> Reply:
        reply = forward()
        reply.body = reply.body.replace(b"<Size>2<", b"<Size>%d<" % 2**45)
        return reply

    with s3_store() as store:
        for name, value in {**store.env, "XDG_CACHE_HOME": tmp_path, "XDG_STATE_HOME": tmp_path}.items():
            monkeypatch.setenv(name, str(value))
        monkeypatch.delenv("AWS_PROFILE")
        store.sdk.create_bucket(Bucket="halves")
        store.write("s3://halves/optimizer", b"1")
        (tmp_path / "task.yaml").write_text("file_mounts: {~/out: {source: 's3://halves'}}")
        assert "exit 0" in mirror("one")
        write(tmp_path / "one/out", {"model": b"2", "optimizer": b"22"})
        store.gate.fail(1, vanish, lambda asked: asked.key.endswith("optimizer"))
        uploader = subprocess.Popen(over_ssh(tmp_path, "one", "--once"), cwd=tmp_path)
        uploader.wait()
        assert "warning: optimizer: another machine" in mirror("two")
        assert "warning" not in mirror("one") + mirror("two")
        assert store.sdk.list_objects_v2(Bucket="halves")["KeyCount"] == 2

        (tmp_path / "one/out/model").unlink()
        assert re.match(r"(?s)exit 0.*warning: \.: deleted files stay in the bucket", mirror("one"))
        assert "model" in store.contents("s3://halves")
        store.sdk.delete_object(Bucket="halves", Key="model")
        assert "warning" not in mirror("one")

        store.gate.rule = inflate
        assert re.match(r"(?s)exit 1.*has room for", mirror("three"))
        assert read(tmp_path / "three/out") == {}
        (tmp_path / "task.yaml").write_text("file_mounts: {~/data: 's3://halves'}")
        assert re.match(r"(?s)exit 1.*has room for", mirror("three"))
