"""The commands that need no agent work without Linux's own calls, and on a disk that ignores case."""

import os
import sqlite3
from contextlib import closing

import pytest

from tests.support.clusters.rented import Machine
from tests.support.clusters.transfers import some_files
from tests.support.components.mirrors import read, write
from tests.support.programs.desks import Mac, disk_that_ignores_case
from tests.support.servers.buckets import s3_store

pytestmark = pytest.mark.system

FILES = some_files(40, large=1)
FIRST = {"Run/a": b"1", "deep/Model.pt": b"upper", "other": b"2"}
TWINS = FIRST | {"run/b": b"3", "deep/model.pt": b"lower"}


@pytest.fixture
def mac(tmp_path):
    return Mac(tmp_path / "mac")


@pytest.fixture
def disk(tmp_path):
    with disk_that_ignores_case(tmp_path) as point:
        yield point


@pytest.fixture(scope="module")
def store():
    with s3_store() as started:
        yield started


@pytest.mark.main
def test_send_and_fetch_copy_files_and_an_open_database(mac):
    source = write(mac.home / "run", FILES | {"link": "large"})
    for content in (b"new", b"changed"):
        write(source, {"log": content})
        mac.spore("send", "run", "--to", "me@far:sent", "--limit", 100, *mac.ssh)
        mac.spore("fetch", "me@far:sent/run/", "back", *mac.ssh)
        assert read(mac.home / "back") == read(source)
        assert mac.has_flushed_drive()
    with closing(sqlite3.connect(source / "live.db")) as database:
        database.executescript("PRAGMA journal_mode=WAL; CREATE TABLE games AS SELECT 7")
        mac.spore("fetch", "me@far:run/live.db", *mac.ssh)
    with closing(sqlite3.connect(mac.home / "live.db")) as copy:
        assert copy.execute("SELECT * FROM games").fetchall() == [(7,)]


@pytest.mark.root
def test_a_background_mirror_follows_edits_and_changes_of_case(mac, disk):
    source = write(disk / "project", FIRST | {"gone": b"4"})
    try:
        assert "is polled" in mac.spore("mirror", f"{source}/", "me@far:copy", "--background", *mac.ssh)
        write(source, {"other": b"edited"})
        (source / "gone").unlink()
        (source / "Run").rename(source / "run")
        (source / "deep/Model.pt").rename(source / "deep/model.pt")
        expected = {"run/a": b"1", "deep/model.pt": b"upper", "other": b"edited"}
        Machine.until(lambda: read(mac.home / "copy") == expected, "the copy is equal")
    finally:
        mac.spore("mirrors", "stop")


@pytest.mark.root
def test_a_change_of_case_deletes_nothing_at_a_destination_that_ignores_it(mac, disk):
    source = write(mac.home / "project", {"Run/Model.pt": b"weights"})
    words = ("mirror", f"{source}/", f"me@far:{disk}/copy", "--once", *mac.ssh)
    mac.spore(*words)
    os.renames(source / "Run/Model.pt", source / "run/model.pt")
    mac.spore(*words)
    assert list(read(disk / "copy").values()) == [b"weights"]


def test_transfer_round_trips_with_credentials_from_a_program(mac, store):
    mac.env |= store.env
    keys = [mac.env.pop(name) for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")]
    answer = '{{"Version": 1, "AccessKeyId": "{}", "SecretAccessKey": "{}"}}'.format(*keys)
    write(mac.home, {"config": f"[default]\ncredential_process = echo '{answer}'".encode()})
    mac.env["AWS_CONFIG_FILE"] = str(mac.home / "config")
    source, url = write(mac.home / "data", some_files(5, large=17)), store.new_bucket()
    assert "agent" not in mac.spore("transfer", source, url)
    mac.spore("transfer", url, write(mac.home / "back", {"large": b"old"}), "--overwrite")
    assert read(mac.home / "back") == read(source)
    assert mac.has_flushed_drive()


@pytest.mark.root
@pytest.mark.parametrize("command", ["fetch", "transfer", "restore"])
def test_a_path_never_replaces_one_that_differs_in_case(mac, disk, store, tmp_path, command):
    source, copy = write(tmp_path / "source", TWINS), disk / "copy"
    words = (f"me@far:{source}/", copy, *mac.ssh)
    if command == "transfer":
        mac.env |= store.env
        words = (store.new_bucket(), copy, "--overwrite")
        mac.spore("transfer", source, words[0])
    elif command == "restore":
        with Machine(tmp_path / "gpu") as machine:
            write(machine.outputs, TWINS)
            (tmp_path / "runs").mkdir()
            machine.run("run7", ["touch", machine.outputs / "other"], "--to", tmp_path / "runs")
        words = ("run7", copy, "--store", tmp_path / "runs")
    for _ in range(2):
        said = mac.spore(command, *words, code=1)
        assert all(text in said for text in ("deep/model.pt", "run/b", "only in case")), said
        assert {path: content for path, content in read(copy).items() if ".spore-restore" not in path} == FIRST


@pytest.mark.parametrize(
    "line",
    [
        "agent",
        "init --node a",
        "run --name r --dir out -- true",
        "status",
        "fetch gpu:out",
        "restore r --hold x --to=a",
    ],
)
def test_a_command_that_needs_an_agent_is_refused(mac, line):
    assert "runs only on Linux" in mac.spore(*line.split(), code=3)
    assert not os.listdir(mac.home)
