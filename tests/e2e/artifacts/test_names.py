"""Tests that invalid names and special files produce a one-line error and leave the agent working."""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from node.base.ipc.client import Client
from node.base.ipc.errors import AgentResponseError
from node.cli.demo.local_fleet import LocalFleet
from storage.portable.framing import request_line
from tests.support.clusters.agents import (
    GENEROUS_SECONDS,
    HOSTS,
    copies_below,
    durable,
    holders,
    lines,
    one_sentence,
    plain,
    running,
    written,
)
from tests.support.error_codes import printed_code

pytestmark = pytest.mark.processes

BAD_NAMES = {
    "up": "../escape",
    "up in the middle": "checkpoints/../../escape",
    "absolute": "/etc/escape",
    "own folder": ".spore/store",
    "the others' folder": "peers/b/escape",
    "300 bytes": "n" * 300,
    "empty": "",
    "a part that is empty": "checkpoints//escape",
    "NUL": "checkpoints/es\0cape",
    "line feed": "checkpoints/es\ncape",
    "not UTF-8": "checkpoints/es\udcffcape",
    "two kilobytes": "/".join(["d" * 200] * 11),
}


@pytest.fixture(scope="module")
def fleet() -> Iterator[LocalFleet]:
    with running() as made:
        yield made


@pytest.fixture(autouse=True)
def _goes_on(fleet: LocalFleet) -> Iterator[None]:
    """Check after each test that the agents still ingest and replicate, and that they logged no internal error."""
    yield
    content = os.urandom(2_000)
    written(fleet, "a", "checkpoints/after", content)
    durable(fleet, "b", "checkpoint/checkpoints/after", plain(content))
    for node in HOSTS:
        assert fleet.nodes[node].running
        text = lines(fleet, node)
        assert not [text[at : at + 40] for at, line in enumerate(text) if "Traceback" in line or " fault: " in line][:1]


@pytest.mark.main
@pytest.mark.parametrize("name", BAD_NAMES.values(), ids=BAD_NAMES.keys())
def test_the_socket_api_rejects_a_bad_name_with_a_one_line_error(fleet: LocalFleet, name: str) -> None:
    with Client(fleet.nodes["a"].folder) as client:
        terms = {"kind": "checkpoint", "name": name, "size": 3, "mode": 0o644}
        client.sock.sendall(request_line(1, "put", terms) + b"abc")
        with pytest.raises(AgentResponseError) as refused:
            client.receive()
    assert "\n" not in refused.value.message
    assert "Traceback" not in refused.value.message
    assert not list(fleet.folder.rglob("*escape*"))


def test_the_cli_rejects_bad_names_with_exit_code_2(fleet: LocalFleet, tmp_path: Path) -> None:
    source = tmp_path / "fine"
    source.write_bytes(b"abc")
    for name in (BAD_NAMES["up"], BAD_NAMES["absolute"], BAD_NAMES["300 bytes"]):
        done = fleet.spore("a", "put", str(source), "--kind", "checkpoint", "--name", name, check=False)
        assert done.returncode == 2
        assert "is not usable" in one_sentence(done.stderr)
    done = fleet.spore("a", "put", str(source), "--kind", "nonsense", check=False)
    assert done.returncode == 2
    assert printed_code(one_sentence(done.stderr)) == "unknown_kind"


def test_a_name_that_is_not_utf8_matches_no_artifact(fleet: LocalFleet) -> None:
    for command in ("get", "rm", "where", "versions", "pin"):
        done = fleet.spore("a", command, "checkpoint/caf\udce9.pt", check=False)
        assert done.returncode != 0
        assert "caf" in one_sentence(done.stderr)
        assert "the agent failed" not in done.stderr


def test_the_longest_name_that_a_file_system_allows_is_replicated_and_fetched(
    fleet: LocalFleet, tmp_path: Path
) -> None:
    """Covers multibyte characters, and both files and directories."""
    (tmp_path / "folder").mkdir()
    (tmp_path / "folder/model.pt").write_bytes(b"model")
    for source, name in (("folder/model.pt", "x" * 255), ("folder/model.pt", "é" * 127), ("folder", "日" * 85)):
        fleet.spore("a", "put", str(tmp_path / source), "--kind", "checkpoint", "--name", name)
        durable(fleet, "b", f"checkpoint/{name}")
        target = tmp_path / "back" / name
        target.parent.mkdir(exist_ok=True)
        fleet.spore("b", "get", f"checkpoint/{name}", "-o", str(target))
        assert (target / "model.pt" if target.is_dir() else target).read_bytes() == b"model"


def test_the_cli_rejects_anything_that_is_not_a_regular_file(fleet: LocalFleet, tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "pipe")
    (tmp_path / "dangling").symlink_to(tmp_path / "nothing")
    for name in ("pipe", "dangling", "missing"):
        done = fleet.spore("a", "put", str(tmp_path / name), "--kind", "checkpoint", check=False)
        assert done.returncode == 2
        assert name in one_sentence(done.stderr)


def test_invalid_names_in_a_watched_directory_are_reported_and_skipped(fleet: LocalFleet) -> None:
    folder = fleet.nodes["a"].root / "checkpoints"
    folder.mkdir(exist_ok=True)
    bad = [os.fsencode(folder) + b"/not-utf8-\xff", os.fsencode(folder) + b"/line-\nfeed"]
    for path in bad:
        with open(path, "wb") as file:
            file.write(b"content")
    for words in ("not-utf8", "line-"):
        fleet.until(
            lambda words=words: [line for line in lines(fleet, "a") if words in line],  # type: ignore[misc]
            f"{words} is reported",
            GENEROUS_SECONDS,
        )
    listed = [row["name"] for row in fleet.rows("a", "ls")]
    assert not [name for name in listed if "not-utf8" in name or "line-" in name]
    for path in bad:
        assert os.path.exists(path)


@pytest.mark.main
def test_links_out_of_the_root_are_not_followed(fleet: LocalFleet, tmp_path: Path) -> None:
    secret = tmp_path / "secret"
    secret.write_bytes(b"nobody's business " * 100)
    folder = fleet.nodes["a"].root / "checkpoints"
    folder.mkdir(exist_ok=True)
    (folder / "linked").symlink_to(secret)
    (tmp_path / "outside/models").mkdir(parents=True)
    (tmp_path / "outside/models/linked.pth").write_bytes(secret.read_bytes())
    models = fleet.nodes["a"].root / "models"
    models.symlink_to(tmp_path / "outside/models")
    written(fleet, "a", "checkpoints/beside", os.urandom(1_000))
    durable(fleet, "c", "checkpoint/checkpoints/beside")
    scans = fleet.ask("a", "status")["watcher"]["scans"]
    fleet.until(
        lambda: fleet.ask("a", "status")["watcher"]["scans"] > scans + 1, "the root is scanned again", GENEROUS_SECONDS
    )
    assert not [row for row in fleet.rows("c", "ls") if "linked" in row["name"]]
    for node in ("b", "c"):
        assert not copies_below(fleet, node, secret.read_bytes())
    models.unlink()


@pytest.mark.main
def test_publishing_does_not_write_through_a_symlink_at_the_destination(fleet: LocalFleet, tmp_path: Path) -> None:
    """A user on b has a symlink at the incoming path. The link and its target are kept, and the replica is stored next
    to them.
    """
    precious = tmp_path / "precious"
    precious.write_bytes(b"do not touch")
    folder = fleet.nodes["b"].root / "checkpoints"
    folder.mkdir(exist_ok=True)
    (folder / "through").symlink_to(precious)
    content = os.urandom(30_000)
    written(fleet, "a", "checkpoints/through", content)
    name = "checkpoint/checkpoints/through"
    fleet.until(lambda: holders(fleet, "a", name) == {"a", "b", "c"}, "all three hold it", GENEROUS_SECONDS)
    assert (folder / "through").readlink() == precious
    assert precious.read_bytes() == b"do not touch"
    (copy,) = copies_below(fleet, "b", content)
    assert copy.is_relative_to(fleet.nodes["b"].root / "peers")
