"""A run's good checkpoint survives its own trainer, on real agents."""

import json
import re
import shlex
import signal
import sys
from unittest.mock import ANY

import pytest

from node.base.ipc.client import Client
from tests.support.clusters.agents import running
from tests.support.clusters.attempts import TRAINER, step_in
from tests.support.clusters.rented import KEEPERS, Machine, token_of
from tests.support.clusters.set_ups import set_ups
from tests.support.error_codes import printed_code

pytestmark = pytest.mark.system

SAVES_SETTINGS = """
import os, sys, zipfile
from node.base.ipc.client import Client
from pathlib import Path
with zipfile.ZipFile(Path(sys.argv[1], "args.pt"), "w") as file:
    file.writestr("pid", str(os.getpid()))
with Client(Path(os.environ["SPORE_DIR"])) as client:
    client.ask("snapshot", name=sys.argv[2], timeout_seconds=120)
"""


@pytest.fixture
def machine(set_up) -> Machine:
    return set_up.shared()


def train(machine, name, saves, *options, resume=False, size=1_000):
    project = machine.outputs.parent
    (project / "plan").write_text(f"{saves} {size}")
    (project / "resume").unlink(missing_ok=True)
    if resume:
        (project / "resume").touch()
    assert machine.run(name, [sys.executable, "-c", TRAINER, machine.outputs, name], *options) == 3, machine.said()
    return machine.said()


def in_directory(machine, name):
    machine.outputs = machine.disk / name / "outputs"
    machine.outputs.parent.mkdir()


def listed(machine, name):
    with Client(machine.data) as client:
        return client.ask("snapshots", name=name)


def known_everywhere(set_up, machine, name):
    ids = [row["snapshot"] for row in set_up.snapshots(machine, name)]

    def is_known():
        return all(
            [row["snapshot"] for row in set_up.fleet.ask(node, "snapshots", name=name)] == ids
            for node in set_up.members
        )

    machine.until(is_known, "the members list the same snapshots")


@set_ups(main="fleet")
def test_settings_that_are_saved_before_the_checkpoint_is_read_are_no_regression(set_up, machine):
    in_directory(machine, "settings")
    command = [sys.executable, "-c", SAVES_SETTINGS + TRAINER, machine.outputs, "settings"]
    (machine.outputs.parent / "plan").write_text("1 10")
    for resumes, is_stopped in ((False, False), (True, False), (False, True)):
        (machine.outputs.parent / "resume").unlink(missing_ok=True)
        if resumes:
            (machine.outputs.parent / "resume").touch()
        assert machine.run("settings", command) == (1 if is_stopped else 3), machine.said()
        assert ("without reading" in machine.said()) is is_stopped


# Takes each action of its plan while the agent is down, or after the agent is back.
AROUND_A_RESTART = """
import os, sys, time, zipfile
from pathlib import Path
folder = Path(sys.argv[1])
step = 0
for phase, action in zip(("down", "back"), (folder.parent / "plan").read_text().split()):
    print("waits until", phase, flush=True)
    while not (folder.parent / phase).exists():
        time.sleep(0.05)
    if action == "load":
        step = int(zipfile.ZipFile(folder / "ckpt.pt").read("step"))
    if action == "save":
        (folder / "notes.json").write_text(str(step))
        with zipfile.ZipFile(folder / "ckpt.pt", "w") as file:
            file.writestr("step", str(step + 1))
sys.exit(3)
"""


@set_ups(main="fleet", without="to")
@pytest.mark.parametrize(("plan", "is_stopped"), [("wait save", True), ("save wait", True), ("load save", False)])
def test_only_a_command_that_starts_over_is_stopped_although_the_agent_restarts(set_up, tmp_path, plan, is_stopped):
    name = plan.replace(" ", "-")
    with set_up.rent(tmp_path / "disk", f"restarted-{name}") as machine:
        project = machine.outputs.parent
        command = [sys.executable, "-c", AROUND_A_RESTART, machine.outputs]
        (project / "down").touch()
        (project / "back").touch()
        (project / "plan").write_text("save save")
        assert machine.run(name, command) == 3, machine.said()
        first = set_up.snapshots(machine, name)[0]["snapshot"]
        (project / "down").unlink()
        (project / "back").unlink()
        (project / "plan").write_text(plan)
        machine.start(name, command).heard("waits until down")
        machine.agent.kill()
        machine.agent.wait()
        (project / "down").touch()
        machine.heard("waits until back")
        machine.start_agent()
        (project / "back").touch()
        assert machine.wait() == (1 if is_stopped else 3), machine.said()
        assert ("started over" in machine.said()) is is_stopped
        rows = set_up.snapshots(machine, name)
        rules = {row["snapshot"]: row["rule"] for row in rows}
        assert (rows[0]["snapshot"] == first) is is_stopped, f"{first}\n{rows}\n{machine.said()}"
        assert is_stopped or rules[first] == "protected"  # the read was not observed


@set_ups(main="fleet")
def test_a_restart_from_zero_is_announced_and_the_printed_command_goes_back(set_up, machine):
    in_directory(machine, "zero")
    assert "warning" not in train(machine, "zero", 6)
    assert "warning" not in train(machine, "zero", 2, resume=True)
    before = set_up.snapshots(machine, "zero")
    train(machine, "zero", 0)
    unchanged = [row | {"generation": ANY} for row in before]  # every attempt raises the required generation
    assert set_up.snapshots(machine, "zero") == unchanged  # an unchanged directory gives no snapshot

    said = train(machine, "zero", 5, "--no-require-resume")
    assert "saved without reading the restored checkpoint" in said
    (command,) = re.findall(r"stop this run and use: (.*)", said)
    (row,) = (row for row in set_up.snapshots(machine, "zero") if "without reading" in row["kept"])
    assert (row["snapshot"], round((row["kept_until"] - row["time"]) / 86_400)) == (before[0]["snapshot"], 7)
    known_everywhere(set_up, machine, "zero")
    assert row["snapshot"] in set_up.spore("restore", "zero", "--list").stdout

    assert machine.spore(*shlex.split(command)[1:]) == 0, machine.said()
    assert step_in(machine.outputs) == 8
    assert "a user went back to it" in set_up.snapshots(machine, "zero")[0]["kept"]
    assert "begins at 8\n" in train(machine, "zero", 1, resume=True)
    log = (machine.node_of("zero") / "agent.log").read_text()
    assert "snapshot_protected" in log
    assert "snapshot_retired" in log


@set_ups(main="fleet")
def test_a_hold_from_another_node_keeps_a_snapshot_until_it_is_released(set_up, machine, tmp_path):
    in_directory(machine, "held")
    train(machine, "held", 2, "--keep-last", 1)
    known_everywhere(set_up, machine, "held")
    held = json.loads(set_up.spore("restore", "held", "--hold", "paper", "--json").stdout)["snapshot"]
    train(machine, "held", 3, resume=True)
    assert [row["hold"] for row in set_up.snapshots(machine, "held")] == ["", "paper"]
    set_up.spore("restore", "held", str(tmp_path / "then"), "--snapshot", held)
    assert step_in(tmp_path / "then") == 2
    set_up.spore("restore", "held", "--release", "paper")
    train(machine, "held", 1, resume=True)
    assert [row["rule"] for row in set_up.snapshots(machine, "held")] == [
        "current",
        "protected",
        "protected",
    ]  # two starts


@set_ups(main="fleet", without="to")
def test_a_name_is_not_taken_silently(set_up, machine, tmp_path):
    in_directory(machine, "alice")
    alice = machine.outputs
    machine.start("shared", ["sh", "-c", "echo alice >$0/result; echo started; exec sleep 600", alice]).heard("started")
    machine.until(
        lambda: any(row["files"] and row["durable"] for row in set_up.snapshots(machine, "shared")), "it is durable"
    )
    known_everywhere(set_up, machine, "shared")
    copy = tmp_path / "copy"
    set_up.spore("restore", "shared", str(copy))
    refused = set_up.spore("watch", str(copy), "--name", "shared", check=False)
    assert (refused.returncode, printed_code(refused.stderr)) == (1, "conflict")
    assert "is live on gpu" in refused.stderr
    assert set_up.fleet.ask(set_up.members[-1], "watch", path=str(copy))["name"] == "copy"
    set_up.fleet.ask(set_up.members[-1], "unwatch", name="copy")
    assert (
        "is live on gpu"
        in set_up.spore(
            "restore", "shared", "--rollback", set_up.snapshots(machine, "shared")[0]["snapshot"], check=False
        ).stderr
    )
    machine.process.send_signal(signal.SIGTERM)
    assert machine.wait() == 75

    in_directory(machine, "bob")
    said = train(machine, "shared", 2, "--keep-last", 1)
    assert f"shared was last written in {alice}" in said
    assert [row["path"] for row in set_up.snapshots(machine, "shared") if row["rule"] == "protected"] == [str(alice)]


@pytest.mark.main
def test_old_history_makes_room_for_the_newest_save(tmp_path):
    with (
        running(KEEPERS, max_bytes=7_500_000) as small,
        Machine(tmp_path / "disk").join(token_of(small), "gpu") as machine,
    ):
        train(machine, "large", 4, size=2_000_000)
        assert [row["save"] for row in listed(machine, "large") if row["checkpoint"]] == [4, 3, 2]
        assert "no space for the newest save" in (machine.data / "agent.log").read_text()

        with Client(machine.data) as client:
            for row in listed(machine, "large"):
                client.ask("hold", name="large", label=f"save-{row['save']}", snapshot=row["snapshot"])
        (machine.outputs.parent / "plan").write_text("1 2000000")
        (machine.outputs.parent / "resume").touch()
        machine.start("large", [sys.executable, "-c", TRAINER, machine.outputs, "large"])
        machine.heard("warning: large has no space for its newest save")
