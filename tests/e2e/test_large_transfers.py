"""Large puts and gets between real agents: a failed put leaves its connection usable, and `get` overlaps its fetch."""

import json
import subprocess
from pathlib import Path

import pytest

from node.api.reader import EARLY_BYTES_MIN
from node.ipc.client import Client, request_line
from tests.support.agents import GENEROUS_SECONDS, running
from tests.support.blobstores import some_bytes
from tests.support.folders import read_folder, write_folder

pytestmark = pytest.mark.processes

CONTENT = some_bytes(EARLY_BYTES_MIN + 12_345)
HOSTS = {"a": {}, "b": {"excluded": True}}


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
