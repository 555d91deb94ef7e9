"""Large puts and gets between real agents: a failed put leaves its connection usable, and `get` overlaps its fetch."""

import json
import os
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import psutil
import pytest

import spore
from node.agent.api.reader import EARLY_BYTES_MIN
from node.base.ipc.client import Client
from node.cli.demo.local_fleet import LocalFleet
from node.ingest.root.incoming_puts import PUT_BYTES_MIN
from storage.portable.framing import request_line
from storage.portable.sources import Archive
from tests.support.clusters.agents import GENEROUS_SECONDS, logged, process_id, running
from tests.support.disks.blobstores import some_bytes
from tests.support.disks.folders import read_folder, write_folder

pytestmark = pytest.mark.processes

CONTENT = some_bytes(EARLY_BYTES_MIN + 12_345)
HOSTS = {"a": {}, "b": {"excluded": True}}


@pytest.mark.main
def test_large_puts_and_gets(tmp_path: Path) -> None:
    with running(HOSTS) as fleet:
        staging = fleet.nodes["a"].root / ".spore/staging/a"
        with Client(fleet.nodes["a"].folder, GENEROUS_SECONDS) as client:
            for number, (kind, content) in enumerate(
                [("none", CONTENT), ("file", CONTENT), ("file", CONTENT[:70_000])]
            ):
                request = {"kind": kind, "name": str(number), "size": len(content)}
                client.sock.sendall(request_line(number, "put", request) + content)
            answers = {line["id"]: line for line in (client.read_line() for _ in range(3))}
            assert answers[0]["code"] == "unknown_kind"
            assert [answers[number]["answer"]["size"] for number in (1, 2)] == [len(CONTENT), 70_000]
            request = {"kind": "file", "name": "cut", "size": len(CONTENT)}
            client.sock.sendall(request_line(3, "put", request) + CONTENT[:-1])
        fleet.until(lambda: not list(staging.glob("draft-*")), "the cut put is removed", GENEROUS_SECONDS)
        assert fleet.where("a", "file/cut") is None

        files = {"config.json": b"{}", "weights": CONTENT[::-1]}
        write_folder(tmp_path / "step", files)
        name = json.loads(fleet.spore("a", "put", str(tmp_path / "step"), "--kind", "file", "--json").stdout)["name"]
        fleet.until(lambda: (fleet.where("b", name) or {}).get("holders"), "b knows the holder", GENEROUS_SECONDS)
        fleet.spore("b", "get", name, "-o", str(tmp_path / "back"))
        assert read_folder(tmp_path / "back") == files

        fleet.ask("a", "limit", rate="8 Mbit/s")  # the download would take half a minute
        command = fleet.command("b", "get", "file/1", "-o", "-")
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as getting:
            assert getting.stdout is not None
            first = getting.stdout.read(1 << 20)
            fleet.kill("a")
            rest, complaint = getting.stdout.read(), getting.communicate(timeout=GENEROUS_SECONDS)[1]
        assert (getting.returncode, b"checksum" in complaint) == (1, False)
        assert 1 << 20 <= len(first + rest) < len(CONTENT)
        assert CONTENT.startswith(first + rest)


@pytest.mark.slow
def test_a_get_whose_version_is_pruned_returns_the_newer_one(tmp_path: Path) -> None:
    """The command and the Python client have received bytes by then. The download of `small` has sent them none."""
    kinds = {"kinds": {"run": {"paths": ["runs/**"], "versions": 1}}}
    old = {"large": CONTENT, "small": some_bytes(EARLY_BYTES_MIN // 2, seed=3)}
    with running({**HOSTS, "c": {}}, kinds, min_copies=1) as fleet, ThreadPoolExecutor() as threads:
        folder, reports = fleet.nodes["b"].folder, []

        def save(name: str, content: bytes) -> str:
            write_folder(tmp_path / name, {"weights": content})
            return spore.put(tmp_path / name, kind="run", wait=1, directory=fleet.nodes["a"].folder).name

        large, small = (save(*each) for each in old.items())
        fleet.until(lambda: all((fleet.where("b", each) or {}).get("holders") for each in (large, small)), "b knows")
        for holder in "ac":
            fleet.ask(holder, "limit", rate="16 Mbit/s")
        gets = [
            threads.submit(fleet.spore, "b", "get", large, "-o", str(tmp_path / "back0")),
            threads.submit(spore.get, large, tmp_path / "back1", progress=reports.append, directory=folder),
        ]
        fleet.until(lambda: reports and list(tmp_path.glob(".back0.*")), "both have bytes", GENEROUS_SECONDS)
        gets.append(threads.submit(spore.get, small, tmp_path / "back2", directory=folder))
        staging = fleet.nodes["b"].root / ".spore/staging/b"
        fleet.until(lambda: len(list(staging.glob("*.leaves"))) == 2, "both downloads run", GENEROUS_SECONDS)
        for holder in "ac":
            fleet.ask(holder, "limit", rate="4 Mbit/s")
        for name in ("small", "large"):
            save(name, name.encode().ljust(len(old[name]), b"\0"))  # a much smaller one would protect the old one
        for get in gets:
            get.result(GENEROUS_SECONDS)
    back = [(tmp_path / f"back{number}/weights").read_bytes().rstrip(b"\0")[:10] for number in range(3)]
    assert back == [b"large", b"large", b"small"]
    assert not list(tmp_path.glob(".back*"))


def test_a_put_is_uploaded_while_it_is_copied(tmp_path: Path) -> None:
    files = {"config.json": b"{}", "weights": some_bytes(PUT_BYTES_MIN, seed=2)}
    write_folder(tmp_path / "step", files)
    archive = b"".join(Archive(tmp_path / "step").blocks())
    with (
        running({"a": {}, "b": {}}, min_copies=1) as fleet,
        Client(fleet.nodes["a"].folder, GENEROUS_SECONDS) as client,
    ):
        request = {"kind": "checkpoint", "name": "step", "size": len(archive), "folder": True, "wait_copies": 1}
        request["meta"] = json.dumps([["mtime", time.time_ns()]])
        client.sock.sendall(request_line(0, "put", request) + archive[:-1])
        staging = fleet.nodes["b"].root / ".spore/staging/b"
        fleet.until(lambda: any(path.stat().st_size > 40 << 20 for path in staging.glob("draft-*")), "b has most of it")
        assert fleet.where("a", "checkpoint/step") is None
        client.sock.sendall(archive[-1:])
        assert client.receive()["answer"]["copies"] == 2
        logged(fleet, "a", "sent_ahead")
        assert read_folder(fleet.nodes["b"].root / "step") == files
        assert fleet.ask("a", "status")["sent_bytes"] < 1.3 * len(archive)

        # The client passes a descriptor, and the origin publishes its private copy without writing it again.
        root, source = fleet.nodes["a"].root, tmp_path / "best.pth"
        fleet.until(lambda: not list(root.glob(".spore/folders/*/weights")), "the directory is published")
        assert (read_folder(root / "step") == files, written_bytes(fleet) < 1.3 * len(archive)) == (True, True)
        source.write_bytes(CONTENT)
        before, own, reports = written_bytes(fleet), read_bytes(os.getpid()), []
        spore.put(source, kind="checkpoint", wait=1, progress=reports.append, directory=fleet.nodes["a"].folder)
        assert read_bytes(os.getpid()) - own < len(CONTENT) / 4
        assert [each.bytes_done for each in reports if each.doing == "reading"] == [EARLY_BYTES_MIN, len(CONTENT)]
        source.write_bytes(b"overwritten")
        fleet.until(lambda: (root / "best.pth").exists() and (root / "best.pth").stat().st_nlink == 1, "published")
        assert ((root / "best.pth").read_bytes() == CONTENT, written_bytes(fleet) - before < 1.3 * len(CONTENT)) == (
            True,
            True,
        )


def read_bytes(pid: int) -> int:
    return int(psutil.Process(pid).io_counters().read_chars)


def written_bytes(fleet: LocalFleet) -> int:
    """Return the bytes that agent a has written to files. The kernel also counts OpenSSL's writes to sockets."""
    written = psutil.Process(process_id(fleet, "a")).io_counters().write_chars
    return int(written - fleet.ask("a", "status")["sent_bytes"])
