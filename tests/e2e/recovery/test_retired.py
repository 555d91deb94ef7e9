"""Retired snapshots come back from the trash and from backups, and `spore rm --purge` erases them, on real agents."""

import json
import os
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from node.cli.demo.local_fleet import LocalFleet
from node.config import HOSTS_FILE_NAME
from tests.support.clusters import wrong_rules
from tests.support.clusters.agents import GENEROUS_SECONDS, copies_below, durable, running, started
from tests.support.clusters.attempts import TRAINER, step_in
from tests.support.clusters.backups import arrived, fleet_with, keys_of
from tests.support.clusters.bucket_runs import Run
from tests.support.clusters.guests import enrol, scope_of
from tests.support.clusters.rented import Machine
from tests.support.clusters.shares import job, saves
from tests.support.disks.trees import write
from tests.support.servers.buckets import Store, served_fixture, store_fixture  # noqa: F401 - fixtures
from tests.support.servers.sshd import sshd_in

pytestmark = pytest.mark.system
NODES = {"a": {}, "b": {}, "c": {}}


@pytest.fixture(scope="module")
def fleet() -> Iterator[LocalFleet]:
    with running(NODES, min_copies=1) as cluster:
        yield cluster


def train(fleet, project: Path, count: int, *options: str, resume=False) -> str:
    """Run an attempt of `run` on the node a, which waits until each save is durable."""
    write(project / "plan", f"{count} 100000")
    (project / "resume").unlink(missing_ok=True)
    if resume:
        (project / "resume").touch()
    node, outputs = fleet.nodes["a"], str(project / "outputs")
    spore = ["env", f"SPORE_DIR={node.folder}", sys.executable, "-m", "node.cli"]
    trainer = [sys.executable, "-c", TRAINER, outputs, "run"]
    done = fleet.run([*spore, "run", "--name", "run", "--dir", outputs, "--keep-last", "1", *options, "--", *trainer])
    assert done.returncode == 3, done.stderr
    return done.stdout


def restore(fleet, node, *words):
    return json.loads(fleet.spore(node, "restore", *map(str, words), "--json").stdout)


def listed_saves(fleet, node, count):
    """Wait until a node lists this many saves of `run`, and return the last snapshot of each, oldest first."""

    def found():
        done = fleet.spore(node, "restore", "run", "--list", "--all", "--json", check=False)
        rows = [row for row in json.loads(done.stdout if not done.returncode else "[]") if row["checkpoint"]]
        rows = sorted((row for row in rows if row["available"]), key=lambda row: row["time"])
        last = list({(row["line"], row["save"]): row for row in rows}.values())
        return len(last) == count and last

    return fleet.until(found, f"{node} lists {count} saves", GENEROUS_SECONDS)


def step_of(fleet, node, row, target, *more):
    restore(fleet, node, "run", target, "--snapshot", row["snapshot"], *more)
    return step_in(target)


def retired(fleet, node, name, count=1):
    def found():
        rows = [row for row in fleet.ask(node, "retired", name=name)["snapshots"] if row["available"]]
        return len([row for row in rows if row["checkpoint"]]) >= count and rows

    return fleet.until(found, "they are in the trash", GENEROUS_SECONDS)


@pytest.mark.ci
def test_a_retired_save_is_listed_restored_held_and_continued(fleet, tmp_path):
    train(fleet, tmp_path, 4)
    retired(fleet, "c", "run", 3)
    first, second, third, current = listed_saves(fleet, "c", 4)
    assert [step_of(fleet, node, first, tmp_path / node) for node in NODES] == [1, 1, 1]
    assert restore(fleet, "c", "run", "--list")[0]["snapshot"] == current["snapshot"]
    assert "trash    back to ckpt.pt" in fleet.spore("c", "runs", "run").stdout
    stores = [f"--store={fleet.nodes[node].root}" for node in "bc"]
    assert third["snapshot"] in str(restore(fleet, "c", "run", "--list", "--all", *stores))
    assert step_of(fleet, "c", third, tmp_path / "offline", *stores) == 3

    assert restore(fleet, "b", "run", "--hold", "paper", "--snapshot", first["snapshot"])["confirmed"]
    assert fleet.spore("b", "restore", "run", "--hold=paper", "--snapshot", third["snapshot"], check=False).returncode
    kept = {row["snapshot"]: row["rule"] for row in fleet.ask("b", "snapshots", name="run")}
    assert kept == {current["snapshot"]: "current", first["snapshot"]: "held"}
    restore(fleet, "c", "run", "--rollback", second["snapshot"])
    assert "begins at 2" in train(fleet, tmp_path, 1, resume=True)


def test_a_retired_save_of_two_hosts_is_restored_held_and_made_current(fleet, tmp_path):
    fleet.ask("a", "run_begin", run="job", token="1" * 8)
    fleet.ask("a", "run_end", run="job", token="1" * 8, state="stopped", exit_code=0)
    for host, (node, name) in enumerate({"a": "job", "b": "job/host-1"}.items()):
        write(tmp_path / node / "train.log", name)
        fleet.ask(node, "watch", path=str(tmp_path / node), name=name, keep_last=1, job=job(host), series="job")
    for step in (1, 2, 3):
        for host, node in enumerate("ab"):
            for old in (tmp_path / node).glob("step-*"):
                old.rename(tmp_path / f"{node}-{old.name}")
            write(tmp_path / node / f"step-{step}/model-rank{host}.bin", f"{node}{step}")
            fleet.ask(node, "snapshot", name=str(tmp_path / node), ended=True, timeout_seconds=GENEROUS_SECONDS)
        saves(fleet, "c", "watch/job", (f"step-{step}", True))
    ids = {row["step"]: row["snapshot"] for row in retired(fleet, "a", "job", 2)}
    restore(fleet, "a", "job", tmp_path / "look", "--snapshot", ids[1])
    restore(fleet, "a", "job", tmp_path / "offline", "--snapshot", ids[1], "--store", fleet.nodes["c"].root)
    restore(fleet, "b", "job", "--hold", "paper", "--snapshot", ids[2])
    restore(fleet, "c", "job", tmp_path / "back", "--rollback", ids[1])
    for target in ("look", "offline", "back"):
        assert sorted(path.read_text() for path in (tmp_path / target).glob("step-*/*")) == ["a1", "b1"]


@pytest.mark.soak
def test_a_guest_reads_no_trash_and_purges_nothing():
    with running({"a": {}}) as fleet:
        enrol(fleet, "guest", scope_of(write=["watch/mine"]))
        fleet.start("guest")
        assert list(fleet.ask("guest", "retired", name="mine")["not_asked"]) == ["the cluster"]
        assert "only a persistent host" in fleet.spore("guest", "rm", "watch/mine", "--purge", "-y", check=False).stderr


CASES = [(rule, share) for rule in wrong_rules.RULES for share in (0, 0.5)]


@pytest.mark.parametrize(
    ("rule", "kept_share"), [CASES[0], *(pytest.param(*case, marks=pytest.mark.soak) for case in CASES[1:])]
)
def test_a_wrong_rule_loses_no_durable_save(rule, kept_share, tmp_path):
    with running({"a": {}, "b": {}}, only=("b",), min_copies=1) as fleet:
        fleet.nodes["a"].prefix = wrong_rules.prefix(rule, kept_share)
        started(fleet, "a")
        train(fleet, tmp_path, 3)
        restore(fleet, "b", "run", "--rollback", listed_saves(fleet, "b", 3)[1]["snapshot"])
        assert "begins at 2" in train(fleet, tmp_path, 1, resume=True)
        train(fleet, tmp_path, 2, "--no-require-resume")
        fleet.kill("a")
        fleet.wait_end("a")
        contents = set()

        def has_all():
            for row in restore(fleet, "b", "run", "--list", "--all"):
                if row["checkpoint"] and row["available"]:
                    step = step_of(fleet, "b", row, tmp_path / "look")
                    contents.add((step, hash((tmp_path / "look/ckpt.pt").read_bytes())))
            return sorted(step for step, _ in contents) == [1, 1, 2, 2, 3, 3]

        fleet.until(has_all, "every save is restored", GENEROUS_SECONDS)


@pytest.mark.soak
def test_a_bucket_keeps_retired_saves_and_the_run_goes_back_to_one(store: Store, tmp_path):
    with Machine(tmp_path / "1", store.env) as machine:
        run = Run(machine, f"{store.new_bucket()}/runs")
        run.start()
        run.save(*range(1, 12))
        run.end()
        rows = json.loads(run.restore("--list", "--all", "--json"))
        ids = {row["step"]: row["snapshot"] for row in rows if row["rule"] == "retired" and row["step"]}
        steps = ids.keys() - {row["step"] for row in rows if row["rule"] != "retired"}
        assert rows[0]["step"] == 11
        assert {row["step"] for row in rows} >= {*range(1, 12)}
        step = min(steps)
        run.restore(tmp_path / "look", "--snapshot", ids[step])
        assert (tmp_path / f"look/step-{step}.pt").exists()
        run.restore("--rollback", ids[step])
        assert run.start() == f"step-{step}.pt"
        run.end()


@pytest.mark.soak
def test_a_bucket_keeps_the_retired_saves_of_two_hosts(store: Store, tmp_path):
    url = store.new_bucket()
    with fleet_with(store, {"url": url}, {"a": {}}) as fleet:
        for step in range(6):
            name = f"watch/job/step-{step}"
            for host in (0, 1):
                folder = write(tmp_path / f"{host}/{step}/rank{host}.bin", f"{step}{host}").parent
                terms = {"path": str(folder), "inode": folder.stat().st_ino, "files": os.listdir(folder)}
                fleet.ask("a", "share", name=name, job=job(host), save="1", keep_last=1, **terms)
            fleet.ask("a", "outside", name=name, timeout_seconds=GENEROUS_SECONDS)
            saves(fleet, "a", "watch/job", (f"step-{step}", True))

        def marks(step):
            return sum(f"step-{step}" in key and key.endswith(".removed") for key in keys_of(store, url))

        fleet.until(lambda: [*map(marks, range(4))] == [2] * 4, "they are retired", GENEROUS_SECONDS)


def purge(fleet, node, name):
    """Return the nodes and backups that may still have copies. A node may not know yet that a watch has ended."""

    def purged():
        done = fleet.spore(node, "rm", name, "--purge", "--yes", "--json", check=False)
        facts = json.loads(done.stdout.splitlines()[0] if done.stdout.startswith('{"') else done.stdout)
        assert done.returncode == bool(facts["remaining"] or facts["refused"]), done.stderr
        return facts["purged"] and facts

    return [row["name"] for row in fleet.until(purged, "it is purged", GENEROUS_SECONDS)["remaining"]]


def put(fleet, path: Path, content: bytes) -> str:
    write(path, content)
    name = json.loads(fleet.spore("a", "put", str(path), "--kind", "model", "--json").stdout)["name"]
    durable(fleet, "a", name)
    return name


def test_a_purge_erases_the_trash_and_the_bucket_and_reaches_a_node_that_returns(store: Store, tmp_path):
    url = f"{store.new_bucket()}/backup"
    secrets = [os.urandom(300_000) for _ in range(5)]

    def leaks(node):
        files = (path for path in fleet.nodes[node].folder.rglob("*") if path.is_file())
        try:
            return [path for path in files if any(secret[:64] in path.read_bytes() for secret in secrets)]
        except FileNotFoundError:
            return True

    with fleet_with(store, {"url": url}, NODES, min_copies=2) as fleet:
        for secret in secrets[:2]:
            name = put(fleet, tmp_path / "key.pth", secret)
            arrived(fleet, store, url, secret)
        put(fleet, tmp_path / "key.pth.other", other := os.urandom(300_000))
        (tmp_path / "w").mkdir()
        fleet.ask("a", "watch", path=str(tmp_path / "w"), name="w", keep_last=1)
        for secret in secrets[2:]:
            write(tmp_path / "w/key.dat", secret)
            fleet.spore("a", "safe", "--outside", "--deadline", "60")
        fleet.ask("a", "unwatch", name="w")
        fleet.terminate("c")
        assert leaks("c")
        assert "add --yes" in fleet.spore("b", "rm", name, "--purge", check=False).stderr
        assert fleet.spore("b", "rm", "model/typo", "--purge", "--yes", check=False).returncode
        fleet.spore("b", "rm", name)
        assert purge(fleet, "b", name) == purge(fleet, "b", "watch/w") == ["c"]
        stored = b"".join(store.contents(url).values())
        assert [each[:64] in stored for each in (*secrets, other)] == [False] * 5 + [True]
        fleet.start("c")
        for node in NODES:
            fleet.until(lambda node=node: not leaks(node), f"{node} has erased {leaks(node)}", GENEROUS_SECONDS)
        assert copies_below(fleet, "c", other)


@pytest.mark.soak
def test_an_ssh_backup_keeps_a_retired_snapshot_and_its_next_run_applies_a_purge(tmp_path):
    there = tmp_path / "backup"
    secrets = [os.urandom(300_000) for _ in range(3)]

    def back_up():
        entry = {"host": "127.0.0.1", "path": str(there) + "/." * next(runs), "schedule": "0 0 1 1 *"}
        fleet.stop()
        for node in fleet.nodes.values():
            text = fleet.hosts_file(allowed_external_storage=[entry | {"ssh": sshd.section()}])
            (node.folder / HOSTS_FILE_NAME).write_text(text)
        started(fleet)
        fleet.until(lambda: fleet.ask("a", "status")["external"][0]["done_for"], "it is done", GENEROUS_SECONDS)
        stored = b"".join(path.read_bytes() for path in there.rglob("*") if path.is_file())
        return [secret in stored for secret in secrets]

    runs = iter(range(3))  # another spelling of the path makes the backup due again
    with sshd_in(tmp_path / "sshd") as sshd, running({"a": {}, "b": {}}, min_copies=1) as fleet:
        name = put(fleet, tmp_path / "key.pth", secrets[0])
        write(tmp_path / "w/key.dat", secrets[1])
        fleet.ask("a", "watch", path=str(tmp_path / "w"), name="w", keep_last=1)
        fleet.ask("a", "snapshot", name="w", timeout_seconds=GENEROUS_SECONDS)
        back_up()
        first = restore(fleet, "a", "w", "--list", "--store", there)[0]["snapshot"]
        write(tmp_path / "w/key.dat", secrets[2])
        fleet.ask("a", "snapshot", name="w", timeout_seconds=GENEROUS_SECONDS)
        fleet.ask("a", "unwatch", name="w")
        assert all(back_up())
        assert first not in str(restore(fleet, "a", "w", "--list", "--store", there))
        restore(fleet, "a", "w", tmp_path / "look", "--snapshot", first, "--store", there)
        assert (tmp_path / "look/key.dat").read_bytes() == secrets[1]
        assert len(purge(fleet, "a", name) + purge(fleet, "a", "watch/w")) == 2
        assert not any(back_up())
        assert "key.pth" not in fleet.spore("a", "verify", "--store", str(there), check=False).stdout
