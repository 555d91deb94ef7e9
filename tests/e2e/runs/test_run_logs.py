"""Tests `spore logs RUN` with real agents: members, guests, several hosts and a bucket."""

import os
import subprocess
from pathlib import Path

import pytest

from node.base.ipc.client import Client
from node.base.ipc.errors import CommandError
from node.cli.demo.local_fleet import LocalFleet
from node.run.command.output.recorder import Sender, Target
from protocol.streams.output import SESSION_BYTES_MAX, SESSIONS_MAX
from tests.support.clusters.agents import GENEROUS_SECONDS, lines
from tests.support.clusters.rented import ROOT, SPORE, Machine
from tests.support.clusters.set_ups import SetUp, set_ups
from tests.support.servers.buckets import Store, served_fixture, store_fixture  # noqa: F401 - fixtures

pytestmark = pytest.mark.processes


@pytest.fixture
def fleet(started_set_ups) -> LocalFleet:
    return started_set_ups("fleet").fleet


def shown(fleet: LocalFleet, run: str, ending: str, *options: str) -> str:
    def text() -> str:
        printed = fleet.spore(max(fleet.nodes), "logs", run, *options, check=False).stdout
        return printed if printed.endswith(ending) else ""

    return str(fleet.until(text, f"the output ends with {ending!r}", GENEROUS_SECONDS))


@pytest.mark.main
@set_ups(main="fleet", without="to")
def test_output_outlives_its_machine_and_is_followed_across_a_move(set_up: SetUp, tmp_path: Path) -> None:
    printing = r"echo x >$0/a; printf '\033[31mone\033[0m\n\r1%%\r2%%\n'; echo two >&2; printf bar; exec sleep 600"
    with set_up.rent(tmp_path / "1", "first") as first, set_up.rent(tmp_path / "2", "next") as second:
        first.start("moving", ["sh", "-c", printing, first.outputs]).heard("bar")
        shown(set_up.fleet, "moving", "bar\n")
        words = set_up.command("logs", "moving", "--follow")
        with subprocess.Popen(words, cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as follower:
            try:
                assert follower.stdout.readline().startswith("spore: moving on first, from ")
                first.destroy()
                assert shown(set_up.fleet, "moving", "bar\n") == "one\n2%\ntwo\nbar\n"
                assert second.run("moving", ["sh", "-c", "echo x >$0/b; echo three", second.outputs]) == 0
                followed = follower.stdout.read().splitlines()
            finally:
                follower.kill()
        assert followed[:3] + followed[4:] == ["one", "2%", "two", "three", "spore: the command exited with 0"]
        assert followed[3].startswith("spore: moving on next, from ")
        assert sorted(path.name for path in second.outputs.iterdir() if path.name != "a") == ["b"]
        assert second.run("moving", ["echo", "secret"], "--again", "--no-log") == 0
        (row,) = set_up.fleet.ask(set_up.members[-1], "runs", name="moving")
        assert [attempt["command"][:5] for attempt in row["attempts"]] == ["sh -c", "sh -c", ""]
    assert shown(set_up.fleet, "moving", "with 0\n", "-n", "3") == "two\nbar\nthree\nspore: the command exited with 0\n"
    assert "spore-output" not in set_up.spore("ls").stdout + set_up.spore("watch").stdout

    set_up.spore("rm", "watch/moving", "--yes")
    assert set_up.spore("logs", "moving", check=False).returncode == 1
    set_up.spore("undelete", "watch/moving")
    shown(set_up.fleet, "moving", "with 0\n")


@pytest.mark.slow
@set_ups(main="fleet", without="to")
def test_a_guests_traceback_is_kept_and_its_merges_are_no_regression(set_up: SetUp, tmp_path: Path) -> None:
    arguments = ("token", "--guest", "--write", "rented/*")
    token = set_up.fleet.until(
        lambda: set_up.fleet.spore(set_up.members[0], *arguments, check=False).stdout, "a guest token"
    ).strip()
    with Machine(tmp_path / "guest").join(token, "guest") as guest:
        script = "echo x >$0/a; for n in 1 2 3; do echo $n; sleep 1; done; echo Traceback >&2; exit 3"
        assert guest.run("rented", ["sh", "-c", script, guest.outputs]) == 3, guest.said()
        assert guest.run("rented", ["sh", "-c", script, guest.outputs]) == 3, guest.said()
        assert guest.spore("logs", "rented") == 0
        assert guest.said().count("Traceback") == 3
    assert shown(set_up.fleet, "rented", "with 3\n") == "1\n2\n3\nTraceback\nspore: the command exited with 3\n" * 2
    assert not [line for node in set_up.members for line in lines(set_up.fleet, node) if "spore-output" in line]


def test_each_host_has_the_output_of_all_its_ranks(fleet: LocalFleet, tmp_path: Path) -> None:
    machines = []
    for rank in range(4):
        host, local = divmod(rank, 2)
        env = {"SPORE_DIR": str(fleet.nodes[f"keeper-{host + 1}"].folder), "SLURM_STEP_NUM_NODES": "2"}
        env |= {"SLURM_STEP_NUM_TASKS": "4", "SLURM_NODEID": str(host), "SLURM_LOCALID": str(local)}
        machines.append(Machine(tmp_path / str(rank), env | {"SLURM_STEP_TASKS_PER_NODE": "2(x2)"}))
        machines[-1].outputs = tmp_path / f"host-{host}"
    try:
        for rank, machine in enumerate(machines):
            machine.start("wide", ["echo", f"rank {rank}"])
        assert [machine.wait() for machine in machines] == [0] * 4, [machine.said() for machine in machines]
    finally:
        for machine in machines:
            machine.destroy()
    for host in (0, 1):
        printed = shown(fleet, "wide", "with 0\n", "--host", str(host)).splitlines()
        assert sorted(printed[:-1]) == [f"rank {2 * host}", f"rank {2 * host + 1}"]
    assert "one of 0, 1" in fleet.spore("keeper-2", "logs", "wide", "--host", "2", check=False).stderr


def test_ranks_that_share_a_file_are_recorded_once(fleet: LocalFleet, tmp_path: Path) -> None:
    env = os.environ | {"SPORE_DIR": str(fleet.nodes["keeper-1"].folder), "SLURM_STEP_NUM_NODES": "1"}
    env |= {"SLURM_STEP_NUM_TASKS": "2", "SLURM_NODEID": "0", "SLURM_STEP_TASKS_PER_NODE": "2"}
    words = [*SPORE, "run", "--name", "shared", "--dir", tmp_path / "outputs", "--", "sh", "-c", "echo $SLURM_LOCALID"]
    with (tmp_path / "log").open("wb") as log:
        options = {"cwd": ROOT, "stdout": log, "stderr": log, "start_new_session": True}
        ranks = [subprocess.Popen(words, env=env | {"SLURM_LOCALID": rank}, **options) for rank in "01"]
        assert [rank.wait(GENEROUS_SECONDS) for rank in ranks] == [0, 0], (tmp_path / "log").read_text()
    assert sorted(shown(fleet, "shared", "with 0\n").splitlines()[:-1]) == ["0", "1"]


def test_a_batch_that_is_repeated_after_a_timeout_is_stored_once(
    fleet: LocalFleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    target = Target(str(fleet.nodes["keeper-1"].folder), "repeated", "0" * 8, 0, 1)
    sender = Sender(target, True, print)
    ask = Client.ask
    text = "".join(f"{number}\n" for number in range(3000))

    def ask_and_time_out(client: Client, command: str, **arguments: object) -> None:
        ask(client, command, **arguments)
        if is_early or not arguments.get("more"):
            raise TimeoutError

    for is_early, ended in ((True, False), (False, False), (False, True)):  # noqa: B007 - the function above reads it
        with monkeypatch.context() as patch, pytest.raises(TimeoutError):  # noqa: PT012
            patch.setattr(Client, "ask", ask_and_time_out)
            sender.send(text, "", ended)
        sender.send(text, "", ended)
    pieces = fleet.ask("keeper-1", "run_log", run="repeated", lines=-1)["pieces"]
    assert [piece["text"] for piece in pieces] == [text * 3]


def test_the_size_and_the_attempts_are_bounded(fleet: LocalFleet) -> None:
    def send(attempt: int, text: str, **flags: bool) -> None:
        fleet.ask("keeper-1", "run_output", run="long", attempt=f"{attempt:08x}", text=text, **flags)

    def pieces() -> list[dict[str, object]]:
        return fleet.ask("keeper-1", "run_log", run="long", lines=-1)["pieces"]

    written = [f"{number:49999}\n" for number in range(120)]
    for text in written:
        send(0, text)
    (piece,) = pieces()
    assert SESSION_BYTES_MAX / 2 < len(piece["text"]) <= SESSION_BYTES_MAX
    assert "".join(written)[piece["skipped"] :] == piece["text"]
    for attempt in range(1, SESSIONS_MAX + 2):
        send(attempt, f"{attempt}\n", ended=True)
    assert [piece["text"] for piece in pieces()] == [f"{attempt}\n" for attempt in range(2, SESSIONS_MAX + 2)]
    fleet.until(lambda: len(fleet.ask("keeper-1", "versions", name="watch/long/spore-output-0")) <= 20, "retired")
    with pytest.raises(CommandError, match="'after' must map"):
        fleet.ask("keeper-1", "run_log", run="long", after={"session": "text"})


@pytest.mark.slow
def test_a_bucket_keeps_the_output_of_each_machine(store: Store, tmp_path: Path) -> None:
    to = ("--to", f"{store.new_bucket()}/runs")
    with Machine(tmp_path / "1", store.env) as first:
        assert first.run("solo", ["sh", "-c", "echo x >$0/a; echo first words; exit 3", first.outputs], *to) == 3
    with Machine(tmp_path / "2", store.env) as second:
        second.start("solo", ["sh", "-c", "echo started; exec sleep 600"], *to).heard("started")
        (private,) = (second.data / "runs").iterdir()
        assert second.spore("logs", "solo", "--dir", private) == 0, second.said()
        assert "first words\nspore: the command exited with 3\n" in second.said()
