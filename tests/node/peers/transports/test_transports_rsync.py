"""rsync over real SSH: downloads are verified despite dead sources, wrong data and full disks."""

import os
import shutil
import subprocess
from dataclasses import replace
from pathlib import Path

import pytest

from node.peers.content.breakers import CircuitBreakers
from node.peers.content.client import Job
from node.peers.content.progress import Meter
from node.peers.transports.base import FetchRequest
from node.peers.transports.rsync import RSYNC, Rsync
from node.peers.transports.ssh import ALIAS, CONFIG, configure, reach
from protocol.chunks import CHUNK_BYTES
from protocol.effects import Fetch
from protocol.fleet import Fleet, Host
from protocol.values import Record
from tests.support.components.bulk_world import MIB, Wire, World, leaves_of, record_of
from tests.support.components.transports import (
    CONTENT,
    Fetcher,
    _below,
    _when,
    _written,
    lender,
)
from tests.support.paths import ROOT
from tests.support.servers.sshd import Sshd, closed_port

pytestmark = pytest.mark.system


@pytest.mark.main
def test_rsync_downloads_from_an_ssh_only_node_and_cleans_up(only_ssh: tuple[Fetcher, Record]) -> None:
    fetcher, record = only_ssh
    assert fetcher.fetch(record, "a") == ""
    assert fetcher.has(record, CONTENT)
    assert fetcher.by(record) == [("p2p_http", False), ("rsync", True)]


def test_rsync_downloads_a_small_artifact(world: World, sshd: Sshd, tmp_path: Path) -> None:
    b = world.node("b")
    content = b"small"
    (tmp_path / "held").write_bytes(content)
    command = lender(tmp_path / "loan", tmp_path / "held", content)
    fetcher = Fetcher(b, {"a": Host("a", ssh=sshd.entry(command))})
    record = record_of(content)
    assert fetcher.fetch(record, "a") == ""
    assert fetcher.has(record, content)
    assert fetcher.by(record) == [("rsync", True)]


@pytest.mark.skipif(shutil.which("rrsync") is None, reason="rrsync is not installed")
def test_the_restricted_login_of_the_manual_allows_only_exports(world: World, sshd: Sshd, tmp_path: Path) -> None:
    """`rrsync` rejects `-s`, and supports only backslash quoting."""
    lent = tmp_path / "files of a" / ".spore" / "lent"
    lent.mkdir(parents=True)
    (lent / "held").write_bytes(CONTENT)
    (tmp_path / "spore").write_text(f"#!/bin/sh\n{lender(tmp_path / 'loan', lent / 'held', CONTENT)}\n")
    manual = (ROOT / "docs" / "internals" / "transports.md").read_text()
    script = manual.partition("```sh\n")[2].partition("```")[0]
    assert script.count("/opt/spore/current/bin/spore") == script.count("/var/lib/spore/files/.spore/lent") == 1
    script = script.replace("/opt/spore/current/bin/spore", str(tmp_path / "spore"))
    (tmp_path / "only").write_text(script.replace("/var/lib/spore/files/.spore/lent", f"'{lent}'"))
    for program in ("spore", "only"):
        (tmp_path / program).chmod(0o755)
    keys = sshd.folder / "authorized"
    before = keys.read_text()
    keys.write_text(f'restrict,command="{tmp_path / "only"}" {before}')
    try:
        fetcher = Fetcher(world.node("b"), {"a": Host("a", ssh=sshd.entry())})
        assert fetcher.fetch(record_of(CONTENT), "a") == ""
        assert fetcher.has(record_of(CONTENT), CONTENT)
        configure(reach(Host("a", ssh=sshd.entry()), tmp_path), tmp_path)
        refused = subprocess.run(["ssh", "-F", CONFIG, ALIAS, "id"], cwd=tmp_path, capture_output=True, check=False)
        assert (refused.returncode, refused.stdout) == (1, b"")
    finally:
        keys.write_text(before)


def test_rsync_resumes_from_the_chunks_in_staging(only_ssh: tuple[Fetcher, Record]) -> None:
    """Nine of ten chunks are in staging, so SSH carries one chunk instead of the file."""
    fetcher, record = only_ssh
    partial = fetcher.node.blobs.partial(record)
    partial.set_leaves(leaves_of(CONTENT))
    for index in range(9):
        if index != 4:
            partial.write_chunk(index, CONTENT[index * CHUNK_BYTES : (index + 1) * CHUNK_BYTES])
    partial.close()
    host = fetcher.fleet.host("a")
    assert host.ssh is not None
    wire = Wire(f"127.0.0.1:{host.ssh.port}")
    through = replace(host.ssh, port=int(wire.address.rpartition(":")[2]))
    fetcher.fleet = Fleet("fleet", hosts={"a": replace(host, ssh=through)})
    assert fetcher.fetch(record, "a") == ""
    assert fetcher.has(record, CONTENT)
    wire.close()
    assert MIB < wire.came_bytes < 2 * MIB  # two chunks are missing, one of five bytes


@pytest.mark.main
def test_wrong_chunks_over_ssh_are_dropped_and_reported(only_ssh: tuple[Fetcher, Record], tmp_path: Path) -> None:
    fetcher, record = only_ssh
    lie = bytearray(CONTENT)
    lie[3 * CHUNK_BYTES + 7] ^= 1
    (tmp_path / "held.bin").write_bytes(lie)
    why = fetcher.fetch(record, "a")
    assert "1 chunks of" in why
    assert not fetcher.node.blobs.is_staged(record)
    assert [stripe.count for stripe in fetcher.node.blobs.missing(record)] == [1]
    ((peer, digest, _),) = [told for told in fetcher.node.heard.wrong if told[0] == "a"]
    assert (peer, digest, fetcher.reserved) == ("a", record.digest, {})


@pytest.mark.parametrize("lie", ["size", "list"])
def test_an_export_that_does_not_match_the_request_is_rejected(
    world: World, sshd: Sshd, tmp_path: Path, lie: str
) -> None:
    (tmp_path / "held").write_bytes(CONTENT)
    other = CONTENT[:-1] + b"x"
    command = lender(
        tmp_path / "l", tmp_path / "held", CONTENT if lie == "size" else other, 7 if lie == "size" else None
    )
    fetcher = Fetcher(world.node("b"), {"a": Host("a", ssh=sshd.entry(command))})
    record = record_of(CONTENT)
    assert ("exported a different file" if lie == "size" else "chunk list received over SSH is wrong") in fetcher.fetch(
        record, "a"
    )
    assert len(fetcher.node.blobs.missing(record)) == 0  # unchanged by the rejected download


def test_a_changed_host_key_aborts_before_any_data(only_ssh: tuple[Fetcher, Record], tmp_path: Path) -> None:
    fetcher, record = only_ssh
    host = fetcher.fleet.host("a")
    assert host.ssh is not None
    other = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAI" + "A" * 43
    fetcher.fleet = Fleet("fleet", hosts={"a": replace(host, ssh=replace(host.ssh, host_key=other))})
    why = fetcher.fetch(record, "a")
    assert "ssh exited with 255" in why
    assert "ost key verification failed" in why
    assert fetcher.by(record)[-1] == ("p2p_http", False) or ("rsync", False) in fetcher.by(record)


def test_without_a_pinned_key_ssh_is_not_tried(world: World, sshd: Sshd) -> None:
    b = world.node("b")
    b.addresses["a"] = closed_port()
    fetcher = Fetcher(b, {"a": Host("a", ssh=replace(sshd.entry(), host_key=None))})
    record = record_of(CONTENT)
    fetcher.fetch(record, "a")
    assert "rsync" not in [name for name, _ in fetcher.by(record)]


def test_a_missing_program_disables_its_transport_visibly(
    only_ssh: tuple[Fetcher, Record], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    fetcher, record = only_ssh
    monkeypatch.setenv("PATH", str(tmp_path))
    assert fetcher.failover.missing() == {"aria2": "aria2c not installed", "rsync": "rsync and ssh not installed"}
    assert "rsync" not in fetcher.fetch(record, "a")
    assert fetcher.by(record) == [("p2p_http", False)]


def test_a_full_disk_is_reported_and_leaves_no_files_or_reservations(only_ssh: tuple[Fetcher, Record]) -> None:
    fetcher, record = only_ssh
    fetcher.refusal = "the disk is 71.0% used and its cap is 70%"
    assert fetcher.refusal in fetcher.fetch(record, "a")
    assert not any(fetcher.scratch_root.glob("*"))


def test_the_next_transport_resumes_after_the_source_dies(
    world: World, sshd: Sshd, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """rsync is killed during a slow transfer, and by then the bulk port is reachable again."""
    a, b = world.node("a"), world.node("b")
    record = a.blobs.hold(CONTENT)
    b.addresses["a"] = closed_port()
    (tmp_path / "held").write_bytes(CONTENT)
    command = lender(tmp_path / "loan", tmp_path / "held", CONTENT, rate=6 * MIB)
    fetcher = Fetcher(b, {"a": Host("a", "127.0.0.1:1", ssh=sshd.entry(command))})

    def kill() -> None:
        b.addresses["a"] = a.address
        _kill_below(os.getpid(), "rsync")

    timer = _when(lambda: _written(fetcher.scratch_root) > 2 * MIB, kill)
    why = fetcher.fetch(record, "a")
    timer.join()
    assert "rsync exited" in why or why == ""
    got = MIB * sum(10 - sum(s.count for s in b.blobs.missing(record)) for _ in range(1))
    assert got >= MIB
    assert fetcher.fetch(record, "a") == ""
    assert fetcher.has(record, CONTENT)


@pytest.mark.slow
def test_cancelling_a_fetch_kills_its_programs_at_once(world: World, sshd: Sshd, tmp_path: Path) -> None:
    (tmp_path / "held").write_bytes(CONTENT)
    command = lender(tmp_path / "loan", tmp_path / "held", CONTENT, rate=MIB // 128)  # it would take 19 minutes
    fetcher = Fetcher(world.node("b"), {"a": Host("a", ssh=sshd.entry(command))})
    job = Job()
    timer = _when(lambda: _written(fetcher.scratch_root) > 1000, lambda: job.cancel("nobody wants it any more"))
    with pytest.raises(Exception, match="nobody wants it any more"):
        fetcher.fetch(record_of(CONTENT), "a", job=job)
    timer.join()
    assert not _below(os.getpid(), "rsync")
    assert not any(fetcher.scratch_root.glob("*"))


def test_a_trial_without_scratch_space_does_not_block_the_next_fetch(only_ssh: tuple[Fetcher, Record]) -> None:
    fetcher, record = only_ssh
    now = [0.0]
    breakers = CircuitBreakers(lambda: now[0])
    for _ in range(3):
        breakers.failed("a", RSYNC, "it broke")
    now[0] = 10.0
    rsync = Rsync(fetcher.context, breakers)
    request = FetchRequest(Fetch(1, record, ("a",)), Meter(1, "a", "fetch", record.size), Job())
    fetcher.refusal = "the disk is full"
    assert "the disk is full" in rsync.fetch(request, ("a",))
    fetcher.refusal = ""
    assert rsync.fetch(request, ("a",)) == ""


def _kill_below(process: int, name: str) -> None:
    for each in _below(process, name):
        os.kill(each, 15)
