"""`spore safe` covers every directory that spore was pointed at, and the commands that it prints work when pasted."""

import os
import random
import re
import shlex
import sqlite3
import subprocess
from contextlib import closing

import pytest

from node.agent.safety import nodes
from node.base.ipc.client import Client
from protocol.chunks import digest_of
from tests.support.clusters.agents import GENEROUS_SECONDS, running
from tests.support.clusters.rented import SPORE, Machine, token_of
from tests.support.disks.trees import write
from tests.support.lengths import scaled

pytestmark = pytest.mark.system

SSH = b'#!/bin/sh\nfor last; do :; done\nexec sh -c "$last"\n'  # runs the remote command here
COMMAND = 'echo started; until [ -e "$0" ]; do sleep 0.05; done; rm "$0"; exit $1'
ROUNDS_MAX = 3  # of pasting: a newly watched directory may have a symlink of its own


@pytest.fixture(scope="module")
def fleet():
    with running({"home": {}}, allowed_paths={"sft": {"path": "~/sft", "writable": True}}) as started:
        yield started


class Shell(Machine):
    """A machine with a home directory of its own, whose node is in the default data directory."""

    def __init__(self, disk):
        super().__init__(disk, {"HOME": str(disk)})
        self.data = disk / ".spore"
        del self.env["SPORE_DIR"]

    def must(self, *words):
        assert self.spore(*words) == 0, self.said()

    def ask(self, *options):
        """Return whether `spore safe` says yes, and the commands that it prints."""
        before = len(self.said())
        code = self.spore("safe", *options)
        assert code in (0, 1), self.said()
        return code == 0, re.findall(r"^  ((?:spore|mv) .*)", self.said()[before:], re.MULTILINE)

    def paste(self, line):
        """Have a shell interpret a line. It only reports the arguments of `spore`, because a forked one is faster."""
        script = f"spore() {{ printf '%s\\0' \"$@\"; }}; {line}"
        words = subprocess.run(["sh", "-c", script], env=self.env, capture_output=True, text=True, check=True).stdout
        self.must(*words.split("\0")[:-1])

    def protect(self, *options):
        """Paste the protecting commands until `spore safe` says yes."""
        for _ in range(ROUNDS_MAX):
            is_safe, lines = self.ask(*options)
            if is_safe:
                return
            for line in lines:
                if not line.startswith("spore safe"):
                    self.paste(line)
        pytest.fail(self.said())


class User:
    """Points spore at directories in every way, and writes into them. `files` has what must come back."""

    def __init__(self, machine, seed, volume):
        self.machine = machine
        self.dice = random.Random(seed)
        self.tag = f"s{seed}"
        self.volume = volume
        self.places = []
        self.files = {}

    def save(self, place):
        earlier = [path for path in self.files if path.is_relative_to(place)]
        new = place / self.dice.choice(["", "eval", "a b/it's"]) / f"{len(self.files)}.npz"
        path = self.dice.choice([new, new, *earlier[:1]])
        self.files[path] = self.dice.randbytes(self.dice.choice([100, 70_000]))
        write(path, self.files[path])

    def save_somewhere(self):
        for place in self.dice.sample(self.places, min(2, len(self.places))):
            self.save(place)

    def place(self, path):
        self.places.append(self.machine.disk / path)
        self.save(self.places[-1])
        return self.places[-1]

    def watch(self, name="notes"):
        self.machine.must("watch", self.place(name), "--name", f"{self.tag}-{name}", "--wait")

    def unwatch_and_restore(self):
        self.watch("old")
        self.machine.must("unwatch", f"{self.tag}-old")
        self.machine.must("restore", f"{self.tag}-old", self.machine.disk / "restored")
        self.place("restored")

    def run(self, name, *options):
        machine = self.machine
        machine.outputs = self.place(self.dice.choice(["project", "sft", "mirrored"]) + f"/{name} [1]")
        (machine.outputs / "linked").symlink_to(self.place(f"scratch/{name}"))
        code = self.dice.choice([0, 3])
        machine.start(f"{self.tag}-{name}", ["sh", "-c", COMMAND, machine.disk / "end", code], *options).heard(
            "started"
        )
        self.save(machine.outputs)
        self.save_somewhere()
        (machine.disk / "end").touch()
        assert machine.wait() == code, machine.said()

    def run_in_cluster(self):
        self.run("run", "--dir", self.place("second"))

    def run_to_volume(self):
        self.run("to", "--to", self.volume)

    def mirror(self):
        laptop = self.volume.parent
        write(laptop / "code/train.py", b"pass\n")
        write(laptop / "login", SSH)
        (laptop / "login").chmod(0o755)
        options = ["--once", "--ssh", laptop / "login", "--remote-python", SPORE[0]]
        self.machine.must("mirror", f"{laptop}/code/", f"me@127.0.0.1:{self.machine.disk}/mirrored", *options)
        self.place("mirrored/out")

    def use_the_nodes_directories(self):
        for path in (".spore/workspace/job", "sft/job", ".spore/files/loose", ".spore/files/peers/gone"):
            self.place(path)

    def work(self, is_thorough):
        steps = [self.watch, self.unwatch_and_restore, self.run_in_cluster, self.run_to_volume, self.mirror]
        steps.append(self.use_the_nodes_directories)
        for step in self.dice.sample(steps, len(steps) if is_thorough else self.dice.randint(1, len(steps))):
            step()
            self.save_somewhere()
        for place in self.places if is_thorough else ():
            self.save(place)


def recovered(fleet, user, folder):
    """Return the contents of all files that home and the volume can return."""
    for number, row in enumerate(fleet.ask("home", "watches")):
        if row["node"] == user.tag:
            fleet.spore("home", "restore", row["name"], str(folder / f"watch-{number}"))
    folder.mkdir(exist_ok=True)
    for number, row in enumerate(fleet.rows("home", "ls")):
        if row["origin"] == user.tag and not row["name"].startswith("watch/"):
            fleet.spore("home", "get", row["name"], "-o", str(folder / f"file-{number}"))
    for stream in user.volume.glob(".spore/streams/watch_*"):
        name = stream.name.removeprefix("watch_").rpartition("-")[0]
        if "spore-output" not in name:
            fleet.spore("home", "restore", name, str(folder / name), "--to", str(user.volume))
    return {path.read_bytes() for path in folder.rglob("*") if path.is_file()}


@pytest.mark.parametrize("seed", [3, *(pytest.param(4 + n, marks=pytest.mark.soak) for n in range(scaled(30)))])
def test_every_file_comes_back_from_a_machine_that_was_called_safe(fleet, tmp_path, seed):
    with Shell(tmp_path / "disk") as machine:
        user = User(machine, seed, tmp_path / "volume")
        guest = fleet.ask("home", "token", ttl_seconds=3600, uses=1, guest=True, write=[f"{user.tag}-*"])["token"]
        machine.join(token_of(fleet) if seed % 2 else guest, user.tag)
        user.work(is_thorough=seed % 3 == 0)
        machine.protect("--ignore", user.volume)  # it outlives the machine, which spore cannot know
    contents = recovered(fleet, user, tmp_path / "back")
    assert [path for path, content in user.files.items() if content not in contents] == []


def test_an_untouched_directory_is_safe_and_findings_can_be_dismissed(fleet, tmp_path):
    with Shell(tmp_path / "disk").join(token_of(fleet), "tidy") as machine:
        write(machine.outputs / "result.json", b"1")
        with closing(sqlite3.connect(machine.outputs / "study.db")) as database:
            database.executescript("pragma journal_mode=wal; create table t(b); insert into t values (1)")
        for name, target in {"inside": "result.json", "dangling": "/no/such/file", "device": os.devnull}.items():
            (machine.outputs / name).symlink_to(target)
        assert machine.run("tidy", ["true"]) == 0
        machine.must("restore", "tidy", machine.disk / "copy")
        assert machine.ask() == (True, [])

        write(machine.disk / "data/images", b"2")
        for name in ("a [1]/x", "a [1]/y"):
            write(machine.outputs / name, b"3")
        (machine.disk / "copy/data").symlink_to(machine.disk / "data")
        is_safe, lines = machine.ask()
        assert not is_safe
        assert f"spore watch {machine.outputs} --name tidy --wait" in lines
        machine.paste(lines[-1])
        assert shlex.split(lines[-1])[:3] == ["spore", "safe", "--ignore"]

        for path in (machine.outputs / "a [1]", machine.disk / "copy"):
            machine.must("unwatch", "--forget", path)
        assert machine.ask() == (True, [])
        write(machine.outputs / "notes", b"3")
        machine.must("unwatch", "--forget", machine.outputs)
        assert machine.ask() == (True, [])
        assert machine.run("tidy", ["true"], "--again") == 0
        write(machine.outputs / "export", b"4")
        assert not machine.ask()[0]


def test_a_finished_run_is_skipped_only_if_it_has_stored_these_directories(fleet, tmp_path):
    with Shell(tmp_path / "disk").join(token_of(fleet), "hasty") as machine:

        def runs(*options):
            assert machine.run("hasty", ["echo", "training"], *options) == 0, machine.said()
            return "training" in machine.said().splitlines()

        assert runs()
        write(machine.outputs / "model", b"1")
        assert runs()
        assert not runs()
        with Shell(tmp_path / "next").join(token_of(fleet), "late") as late:
            write(late.outputs / "model", b"1")
            assert late.run("hasty", ["echo", "training"]) == 0
            assert "training" not in late.said().splitlines()
            assert late.ask() == (True, [])
            write(late.outputs / "export", b"2")
            assert not late.ask()[0]
        assert runs("--dir", machine.disk / "further")
        machine.outputs = machine.disk / "other/outputs"
        assert runs()


@pytest.mark.ci
@pytest.mark.parametrize("scope", ["watch/run7/*", pytest.param("", marks=pytest.mark.soak)])
def test_one_command_makes_unknown_content_safe(fleet, tmp_path, scope):
    terms = {"guest": True, "write": [scope]} if scope else {"ephemeral": True}
    token = fleet.ask("home", "token", ttl_seconds=3600, uses=1, **terms)["token"]
    node = f"finder-{len(scope)}"
    intact = os.urandom(70_000)
    files = {f"versions/{digest_of(intact)[0].hex()}": intact, f"versions/{'ab' * 32}": b"cut short"}
    files[f"folders/{'cd' * 32}/model"] = b"in a directory"
    with Shell(tmp_path / "disk").join(token, node) as machine, Client(machine.data) as client:
        assert client.ask("safe", deadline_seconds=GENEROUS_SECONDS)["safe"]
        for path, content in files.items():
            write(machine.data / "files/.spore" / path, content)
        (machine.data / "files/.spore/folders" / ("ef" * 32)).mkdir()
        lost = client.ask("safe", deadline_seconds=GENEROUS_SECONDS)["lost"]
        assert {row["size"] for row in lost} >= {*map(len, files.values())}
        (line,) = machine.ask()[1]
        machine.paste(line)
        assert machine.ask() == (True, [])
    for number, row in enumerate(fleet.rows("home", "ls")):
        if row["origin"] == node:
            fleet.spore("home", "get", row["name"], "-o", str(tmp_path / str(number)))
    assert {path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()} == {*files.values()}


@pytest.mark.soak
def test_runs_with_to_are_found_without_a_node_and_in_another_data_directory(tmp_path):
    volume = tmp_path / "volume"
    with Shell(tmp_path / "disk") as machine:
        write(machine.outputs / "model", b"1")
        machine.data = machine.disk / "elsewhere"
        machine.env["SPORE_DIR"] = str(machine.data)
        assert machine.run("solo", ["true"], "--to", volume) == 0
        del machine.env["SPORE_DIR"]
        assert machine.ask("--ignore", volume) == (True, [])
        assert machine.ask() == (False, [f"spore safe --ignore {volume}"])
        assert machine.spore("status", "--dir", next(machine.data.glob("runs/solo-*"))) != 0
        write(machine.outputs / "export", b"2")
        assert not machine.ask("--ignore", volume, "--ignore", "*/runs/*")[0]
        machine.protect("--ignore", volume)
        machine.must("restore", "solo", tmp_path / "back", "--to", volume)
    assert (tmp_path / "back/export").read_bytes() == b"2"


@pytest.mark.soak
def test_a_guests_inputs_and_interrupted_save_are_safe_until_something_is_added(fleet, tmp_path):
    write(tmp_path / "code/train.py", b"pass")
    fleet.spore("home", "watch", str(tmp_path / "code"))
    write(tmp_path / "corpus/text", b"words")
    fleet.spore("home", "put", str(tmp_path / "corpus"), "--kind", "file", "--name", "corpus")
    scope = {"guest": True, "read": ["code", "file/*"], "write": ["reader/*"]}
    token = fleet.ask("home", "token", ttl_seconds=3600, uses=1, **scope)["token"]
    tear = 'mkdir "$0/checkpoint-5"; echo half > "$0/checkpoint-5/model.safetensors"; exit 3'
    with Shell(tmp_path / "disk").join(token, "reader") as machine:
        project = machine.outputs.parent
        inputs = ["--input", f"code={project}", "--input", f"file/corpus={project}/data"]
        assert machine.run("reader", ["sh", "-c", tear, machine.outputs], *inputs) == 3
        assert machine.ask("--deadline", 20) == (True, [])
        write(project / "data/text", b"edits")
        assert not machine.ask()[0]
        (project / "data/text").unlink()
        write(project / "plots/loss.png", b"1")
        assert not machine.ask()[0]
        machine.protect()


def test_a_new_data_directory_finds_the_runs_on_its_volume(fleet, tmp_path):
    token = token_of(fleet)
    with Shell(tmp_path / "pod-1").join(token, "pod-1") as first:
        first.outputs = tmp_path / "volume/project/first"
        write(first.outputs / "model", b"1")
        assert first.run("earlier", ["true"]) == 0
    with Shell(tmp_path / "pod-2").join(token, "pod-2") as second:
        second.cwd = first.outputs.parent
        assert second.ask() == (True, [])
        write(first.outputs / "export", b"2")
        assert not second.ask()[0]
        assert str(first.outputs) in second.said().rpartition("safe to destroy this machine: every")[2]
        second.protect()


@pytest.mark.slow
def test_watched_and_restored_directories_outlast_their_data_directory(fleet, tmp_path):
    home = {"HOME": str(tmp_path)}
    with Machine(tmp_path / "1", home).join(token_of(fleet), "before") as first:
        write(tmp_path / "notes/text", b"1")
        assert first.spore("watch", tmp_path / "notes", "--wait") == 0
        assert first.spore("restore", "notes", tmp_path / "copy") == 0
        assert first.spore("stop") == 0
    with Machine(tmp_path / "2", home).join(token_of(fleet), "after") as second:
        for name in ("notes", "copy"):
            write(tmp_path / name / "export", b"2")
        assert second.spore("safe") == 1
        for name in ("notes", "copy"):
            assert f"spore watch {tmp_path / name} " in second.said()
            assert second.spore("unwatch", "--forget", tmp_path / name) == 0
        assert second.spore("safe", "--with", "[ab]*") == 1
        remedy = re.findall(r"`spore (remove before.*?)` on an issuer", second.said())[-1]
        fleet.spore("home", *remedy.split())
        second.until(lambda: second.spore("safe", "--with", "[ab]*") == 0, "the group is safe")


@pytest.mark.slow
def test_commands_warn_of_a_directory_that_cannot_be_recorded(fleet, tmp_path):
    (tmp_path / ".local").touch()
    with Machine(tmp_path / "disk", {"HOME": str(tmp_path)}).join(token_of(fleet), "unlisted") as machine:
        write(tmp_path / "drafts/text", b"1")
        assert machine.spore("watch", tmp_path / "drafts", "--wait") == 0
        assert machine.spore("restore", "drafts", tmp_path / "whole") == 0
        assert machine.spore("restore", "drafts", tmp_path / "some", "--only", "text") == 0
        for name in ("drafts", "whole", "some"):
            assert f"warning: {tmp_path / name} cannot be recorded" in machine.said()


@pytest.mark.slow
def test_a_later_database_of_another_directory_does_not_store_an_earlier_one(fleet, tmp_path):
    with Shell(tmp_path / "disk").join(token_of(fleet), "student") as machine, Client(machine.data) as client:
        for name in ("earlier", "later"):
            (machine.disk / name).mkdir()
            with closing(sqlite3.connect(machine.disk / name / "study.db")) as database:
                database.execute(f"create table {name}(b)")
        os.utime(machine.disk / "earlier/study.db", (1, 1))
        machine.must("watch", machine.disk / "later", "--wait")
        client.ask("place", path=str(machine.disk / "earlier"), name="later")
        assert not machine.ask()[0]


def test_a_named_data_directory_speaks_for_the_whole_machine(fleet, tmp_path):
    with Machine(tmp_path / "disk", {"HOME": str(tmp_path)}).join(token_of(fleet), "named") as machine:
        assert machine.spore("safe") == 0
        write(tmp_path / ".spore/identity/node.pem", b"")
        assert machine.spore("safe") != 0
        assert machine.spore("safe", "--ignore", f"{tmp_path}/.spore/*") == 0


@pytest.mark.slow
def test_a_test_clusters_node_may_be_destroyed_but_not_its_machine(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    with running({"a": {}, "b": {}}) as fleet:
        (fleet.folder / nodes.THROWAWAY_MARK).unlink()
        for node in fleet.nodes.values():
            nodes.add_to_list(nodes.NODES, str(node.folder))
        write(fleet.nodes["a"].root / "models/best.pth", b"1")
        assert fleet.spore("a", "safe").stdout.startswith("safe to destroy this node")
        assert "best.pth" in fleet.run([*SPORE, "safe", "--deadline", "3"]).stdout


def test_an_installed_node_stands_for_the_whole_machine(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setattr(nodes, "SYSTEM_FOLDER", tmp_path / "system")
    write(tmp_path / ".spore/identity/node.pem", b"")
    write(tmp_path / nodes.THROWAWAY_MARK, b"")
    assert nodes.other_nodes(tmp_path / "system") == [tmp_path / ".spore"]
    assert nodes.other_nodes(tmp_path / "demo") == []


@pytest.mark.parametrize("first", [".spore", "system", "named"])
def test_the_nodes_in_an_abandoned_one_still_answer_for_each_other(tmp_path, monkeypatch, first):
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setattr(nodes, "SYSTEM_FOLDER", tmp_path / "system")
    old = tmp_path / first
    inner = {old / path for path in ("clusters/a", "clusters/b", "clusters/a/clusters/c", "runs/x-0123abcd")}
    for node in inner:
        write(node / "identity/node.pem", b"")
    (old / "successor").symlink_to("clusters/a")
    for node in inner:
        assert set(nodes.other_nodes(node)) == inner - {node}
        assert nodes.stands_for_machine(node)
