"""Programs keep one descriptor of a log's replica, or one connection to a database's, while agents come and go."""

import json
from contextlib import ExitStack, contextmanager

import pytest

from protocol.names import path_key
from tests.support.clusters import many_files
from tests.support.clusters.agents import GENEROUS_SECONDS, durable, holds, plain, running, started
from tests.support.clusters.live_databases import FILL, PLAY
from tests.support.components.live_files import program

pytestmark = pytest.mark.processes

KINDS = {
    "all": {"paths": ["all/*"], "roles": ["training"]},
    "each": {"paths": ["each/*"], "roles": ["training"], "namespace": "node"},
}
REPLICAS = {"all": "all", "each": "peers/a/each"}
LOGS = ("open.jsonl", "reopened.jsonl")
COUNT = "PRAGMA busy_timeout=30000; SELECT count(*) FROM games"
BEYOND_COPY_MAX = 20_000  # lines


class Programs:
    """For each kind: an open log, a log that is reopened for each append, a database, and their readers."""

    def __init__(self, fleet, root, stack):
        self.fleet = fleet
        self.stack = stack
        self.source = fleet.nodes["a"].root
        self.root = root
        self.written = b""
        self.readers = {}
        self.read = {}
        for kind in KINDS:
            (self.source / kind).mkdir()
        self.logs = [stack.enter_context((self.source / kind / LOGS[0]).open("ab", buffering=0)) for kind in KINDS]
        self.players = [stack.enter_context(program(self.source / kind / "games.db")) for kind in KINDS]
        self.trainers = [stack.enter_context(program(self.root / folder / "games.db")) for folder in REPLICAS.values()]
        for player in self.players:
            # The table comes first, because the switch to WAL mode is a commit that may reach a trainer on its own.
            player.run("CREATE TABLE games(id INTEGER PRIMARY KEY, moves); PRAGMA journal_mode=WAL")

    def write(self, lines=1, sql=PLAY):
        added = b"".join(b"%60d\n" % (len(self.written) + line) for line in range(lines))
        self.written += added
        for log, player in zip(self.logs, self.players, strict=True):
            log.write(added)
            player.run(sql)
            with player.path.with_name(LOGS[1]).open("ab") as reopened:
                reopened.write(added)

    def follow(self, path):
        if path not in self.readers:
            self.readers[path] = self.stack.enter_context(path.open("rb"))
        self.read[path] = self.read.get(path, b"") + self.readers[path].read()
        return self.read[path]

    def until(self, condition, what):
        self.fleet.until(condition, what, GENEROUS_SECONDS)

    def check(self):
        logs = [self.root / folder / name for folder in REPLICAS.values() for name in LOGS]
        for path in logs:
            self.until(lambda path=path: path.exists() and self.follow(path) == self.written, f"{path} has grown")
        games = self.players[0].run(COUNT)
        for each in self.trainers:
            self.until(lambda each=each: each.path.exists() and each.run(COUNT) == games, f"{each.path} is current")
        assert self.files() == {*logs, *(each.path for each in self.trainers)}

    def step(self, *arguments):
        self.write(*arguments)
        self.check()

    def files(self):
        return {path for pattern in ("*.db", "*.jsonl") for path in self.root.glob(f"[!.]*/**/{pattern}")}

    def listed(self):
        return json.loads(self.fleet.spore("a", "ls", "--json").stdout)


@contextmanager
def programs_on(shared_root=None, **kind):
    hosts = {"a": {}, "b": {"role": "training"}, "c": {}}
    routing = {"min_copies": 1, "copy_max": "1 MiB", "auto_sync_interval_seconds": 1}
    if shared_root:
        hosts["b"] = hosts["c"] = {"role": "training", "root": str(shared_root)}
        routing["nfs_sharing_groups"] = [["b", "c"]]
    kinds = {name: settings | kind for name, settings in KINDS.items()}
    with running(hosts, {"kinds": kinds}, **routing) as fleet, ExitStack() as stack:
        yield Programs(fleet, shared_root or fleet.nodes["b"].root, stack)


@pytest.mark.main
def test_readers_of_a_shared_root_get_everything_while_files_become_streams_and_a_host_returns(tmp_path):
    with programs_on(tmp_path) as programs:
        programs.step()
        programs.step()
        programs.fleet.terminate("b")
        programs.step(BEYOND_COPY_MAX, FILL)
        started(programs.fleet, "b")
        programs.step()
        programs.step()
        assert [row["origin"] for row in programs.listed()] == ["a"] * 6


@pytest.mark.slow
@pytest.mark.parametrize("is_shared", [False, True], ids=["own", "shared"])
def test_readers_get_everything_across_the_kill_of_any_agent(tmp_path, is_shared):
    with programs_on(tmp_path if is_shared else None) as programs:
        for size in ((), (BEYOND_COPY_MAX, FILL)):
            programs.step(*size)
            for down in ("a", "b", "bc", "cb"):
                programs.write()
                for node in down:
                    programs.fleet.kill(node)
                if is_shared and down == "b":
                    programs.step()
                for node in down:
                    started(programs.fleet, node)
                    programs.write()
                    if is_shared or node == down[-1]:
                        programs.check()
        programs.write()
        for log in programs.logs:
            log.close()
        programs.check()
        assert [row["origin"] for row in programs.listed()] == ["a"] * 6


@pytest.mark.slow
def test_a_node_that_was_off_follows_new_versions_new_streams_and_deletions():
    with programs_on() as programs:
        fleet = programs.fleet
        programs.step()
        for size in ((), (BEYOND_COPY_MAX, FILL)):
            fleet.terminate("b")
            for _ in range(4):
                programs.write(*size)
                durable(fleet, "a", "all/all/reopened.jsonl", plain(programs.written))
                fleet.spore("a", "wait", "all/all/open.jsonl", "--copies", "1")
            started(fleet, "b")
            programs.check()
        programs.stack.close()
        fleet.terminate("b")
        fleet.spore("a", "flush")
        for row in programs.listed():
            fleet.spore("a", "rm", row["name"], "--yes")
        started(fleet, "b")
        programs.until(lambda: not programs.files(), "the replicas have left")


@pytest.mark.slow
@pytest.mark.parametrize("size", [(), (BEYOND_COPY_MAX, FILL)], ids=["small", "large"])
def test_expired_replicas_leave_a_node_that_was_off(size):
    with programs_on(expire_after="60s") as programs:
        programs.step(*size)
        programs.fleet.terminate("b")
        programs.stack.close()
        for witness in "ac":  # a node that lacked a row of b would otherwise confirm no expiry for an hour
            programs.fleet.terminate(witness)
            started(programs.fleet, witness)
        programs.fleet.until(lambda: not programs.listed(), "all names have expired", 60 + GENEROUS_SECONDS)
        started(programs.fleet, "b")
        programs.until(lambda: not programs.files(), "the replicas have left")


@pytest.mark.slow
def test_a_deleted_database_is_reported_until_its_reader_closes_it():
    with programs_on() as programs:
        programs.step()
        programs.fleet.spore("a", "rm", "all/all/games.db", "--yes")

        def extra():
            return [(row["path"], row["code"]) for row in programs.fleet.ask("b", "status")["delivery"]["extra"]]

        programs.until(lambda: extra() == [("all/games.db", "file_in_use")], "b reports the database")
        programs.trainers[0].run("close")
        programs.until(lambda: not (extra() or programs.trainers[0].path.exists()), "the database has left")


@pytest.mark.slow
def test_a_whole_version_takes_the_path_of_a_streamed_log():
    with programs_on() as programs:
        programs.step(BEYOND_COPY_MAX)
        programs.step()
        programs.fleet.terminate("a")
        longer = programs.fleet.folder / "longer"
        longer.write_bytes(programs.written + b"more\n")
        programs.fleet.spore("c", "put", str(longer), "--kind", "all", "--name", "all/open.jsonl")
        programs.until(lambda: (programs.root / "all/open.jsonl").read_bytes() == longer.read_bytes(), "b has it")
        programs.until(lambda: "all/all/open" not in noted(programs.root), "it is an ordinary replica")
        assert len(programs.files()) == 6


def noted(root):
    return "".join(note.read_text() for note in root.glob(".spore/live/*.json"))


@pytest.mark.slow
def test_a_deleted_directory_of_many_files_leaves_a_node_that_was_off(tmp_path):
    for number in range(2_000):
        (tmp_path / f"{number}.txt").write_text(str(number))
    with running() as fleet:
        many_files.saved(fleet, "a", tmp_path)
        root = fleet.nodes["b"].root
        fleet.until(lambda: list(root.glob("[!.]*/**/0.txt")), "b has the directory", GENEROUS_SECONDS)
        assert list(root.glob(".spore/directories/*.note"))
        fleet.terminate("b")
        fleet.spore("a", "rm", many_files.NAME, "--yes")
        started(fleet, "b")
        fleet.until(lambda: not list(root.glob(".spore/directories/*.note")), "b has removed it", GENEROUS_SECONDS)
        assert not list(root.glob("[!.]*/**/0.txt"))


@pytest.mark.slow
def test_a_half_grown_replica_is_completed_and_never_becomes_a_version(tmp_path):
    with programs_on(tmp_path) as programs:
        fleet = programs.fleet
        programs.step()
        fleet.kill("b")
        path = "all/reopened.jsonl"
        content = tmp_path / ".spore/appends" / path_key(path)
        content.parent.mkdir(exist_ok=True)
        content.write_bytes(programs.written + b"more\n")
        content.with_suffix(".note").write_text(f"{len(programs.written)} {path}")
        with (tmp_path / path).open("ab") as replica:
            replica.write(b"mo")
        fleet.ask("c", "flush", deadline_seconds=5)
        assert fleet.ask("c", "where", name=f"all/{path}")["origin"] == "a"
        started(fleet, "b")
        assert programs.follow(tmp_path / path) == programs.written + b"more\n"


def test_only_a_file_that_its_writer_has_appended_to_grows_in_place():
    with running({"a": {}, "b": {"role": "training"}}, {"kinds": KINDS}, min_copies=1) as fleet:
        source, replica = (fleet.nodes[node].root / "all/rows.json" for node in "ab")
        source.parent.mkdir()
        source.touch()
        holds(fleet, "b", "all/rows.json", b"")
        for is_renamed, grows in ((False, False), (False, True), (True, False)):
            with replica.open("rb") as reader:
                content = reader.read() + b"1\n"
                if is_renamed:
                    (fleet.folder / "new").write_bytes(content)
                    (fleet.folder / "new").rename(source)
                else:
                    with source.open("ab") as file:
                        file.write(b"1\n")
                holds(fleet, "b", "all/rows.json", content)
                assert bool(reader.read()) == grows
