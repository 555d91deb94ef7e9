"""Tests `spore run` and `spore runs` with real agents.

tests/stress/chaos/test_run_preemptions.py has the real trainers.
"""

import json
import re
import shutil
import signal
import socket
import sys
import time
from pathlib import Path

import psutil
import pytest

from node.base.ipc.client import Client
from node.cli.demo import trainer
from node.cli.demo.local_fleet import free_ports
from node.peers.pki.identity import Identity
from tests.support.clusters.agents import GENEROUS_SECONDS, running, stopped
from tests.support.clusters.guests import selected
from tests.support.clusters.rented import SCRIPTS, TRAINER_PYTHON, Machine
from tests.support.clusters.set_ups import SetUp, set_ups
from tests.support.servers.buckets import Store, served_fixture, store_fixture  # noqa: F401 - fixtures

pytestmark = pytest.mark.system

ENDLESS = 10**6


def training(machine: Machine, steps: int = ENDLESS) -> list[object]:
    return [sys.executable, "-I", trainer.__file__, machine.outputs, steps, 0.05 if steps == ENDLESS else 0]


def last_step(machine: Machine) -> int:
    return int(re.findall(r"ends at (\d+)", machine.said())[-1])


def finishes(machine: Machine, name: str, step: int, *options: object) -> None:
    """Check that the run continues at `step`, and ends with the weights of an uninterrupted run."""
    assert machine.run(name, training(machine, step + 15), *options) == 0, machine.said()
    assert f"begins at {step}\n" in machine.said()
    assert trainer.weights_after(step + 15).hex() in machine.said()


def shown_as(set_up: SetUp, node: str) -> str:
    return socket.gethostname() if set_up.to else node


def listed(set_up: SetUp, name: str, state: str) -> dict[str, object]:
    def row() -> dict[str, object] | None:
        return next((r for r in set_up.runs() if (r["name"], r["state"]) == (name, state)), None)

    return Machine.until(row, f"{name} is listed as {state}")


@pytest.mark.ci
@set_ups(main="fleet")
def test_a_run_has_one_writer_moves_between_machines_and_finishes_once(set_up: SetUp, tmp_path: Path) -> None:
    with set_up.rent(tmp_path / "1", "first") as first, set_up.rent(tmp_path / "2", "second") as second:
        first.start("moving", training(first)).heard("saved 10")
        listed(set_up, "moving", "running")
        assert second.run("moving", training(second)) == 1
        assert f"the run moving is live on {shown_as(set_up, 'first')}" in second.said()
        first.process.send_signal(signal.SIGTERM)
        assert first.wait() == 75, first.said()  # although the trainer exited 0
        step = last_step(first)
        first.destroy()
        assert listed(set_up, "moving", "preempted")["step"] == step

        # A crash in the middle of a save: the exit code is the command's, and the torn checkpoint is not resumed.
        crash = 'echo "from $SPORE_RESUME_FROM"; cd $0; mkdir checkpoint-999; echo >checkpoint-999/config.json; exit 3'
        assert second.run("moving", ["sh", "-c", crash, second.outputs]) == 3, second.said()
        assert f"from {second.outputs}/checkpoint-{step}\n" in second.said()
        assert listed(set_up, "moving", "failed")["exit_code"] == 3
        finishes(second, "moving", step)
        assert second.set_aside("checkpoint-999/config.json")

        assert second.run("moving", ["false"]) == 1
        assert "moving has finished with another command" in second.said()
        assert second.run("moving", training(second, step + 15)) == 0
        assert "moving has finished;" in second.said()
        listed(set_up, "moving", "finished")
        (row,) = (row for row in json.loads(set_up.spore("runs", "--json").stdout) if row["name"] == "moving")
        assert (row["step"], row["node"], row["bytes"] > 2000) == (step + 15, shown_as(set_up, "second"), True)
        assert re.search(rf"moving +{step + 15} .* finished", set_up.spore("runs").stdout)
        assert second.run("moving", ["false"], "--again") == 1
        unmarked = "cd $0; mkdir checkpoint-998; echo >checkpoint-998/config.json; printf PK >last.safetensors"
        assert second.run("moving", ["sh", "-c", unmarked, second.outputs], "--again") == 0, second.said()
        assert "was not completed" not in second.said().rpartition("is restored to")[2]
        assert second.run("moving", ["no-such-program"]) == 127
        assert second.run("../moving", ["true"]) == 2


@pytest.mark.parametrize("set_up", ["home"], indirect=True)
def test_an_attempt_that_hears_late_of_the_last_ones_end_is_not_refused(set_up: SetUp, tmp_path: Path) -> None:
    claims = "SELECT name FROM records WHERE name = 'spore/run-claims/watch/late'"
    with set_up.rent(tmp_path / "disk", "follower") as machine:
        set_up.fleet.ask("home", "run_begin", run="late", token="ab" * 8)
        machine.start("late", ["echo", "started"])
        machine.until(lambda: selected(set_up.fleet, "home", claims) or machine.process.poll() is not None, "it claims")
        set_up.fleet.ask("home", "run_end", run="late", token="ab" * 8, state="preempted", exit_code=75)
        assert machine.wait() == 0, machine.said()
        assert "started" in machine.said()


@pytest.mark.main
@set_ups(main="fleet", without="to")
def test_without_the_other_nodes_a_run_neither_restarts_nor_is_called_safe(set_up: SetUp, tmp_path: Path) -> None:
    with set_up.rent(tmp_path / "disk", "cut-off") as machine:
        assert machine.run("other", ["true"]) == 0, machine.said()
        with stopped(set_up.fleet, *set_up.members):
            assert machine.run("unknown", training(machine, 10), "--wait", 0) == 1
            assert "cannot tell whether unknown has checkpoints" in machine.said()
            assert "begins at" not in machine.said()
            assert machine.run("unknown", training(machine, 10), "--wait", 0, "--force") == 74
            assert "exited with 0, but unknown is not safe" in machine.said()
        finishes(machine, "unknown", 10, "--again")  # it may have finished, now that its files are safe


@pytest.mark.slow
@set_ups(main="fleet")
def test_a_writer_that_was_replaced_while_it_was_frozen_stops(set_up: SetUp, tmp_path: Path) -> None:
    with set_up.rent(tmp_path / "1", "frozen") as first, set_up.rent(tmp_path / "2", "next") as second:
        first.start("replaced", training(first)).heard("saved 10")
        first.process.send_signal(signal.SIGSTOP)
        second.start("replaced", ["sh", "-c", "echo started; exec sleep 600"]).heard("started")
        if set_up.members:  # a writer that wakes before its node knows this wins the lease back
            with Client(first.data) as client:
                first.until(lambda: client.ask("run_state", run="replaced")["node"] == "next", "the new lease arrives")
        first.process.send_signal(signal.SIGCONT)
        assert first.wait() == 74
        assert f"{shown_as(set_up, 'next')} has taken over the run" in first.said()
        assert second.process.poll() is None


@pytest.mark.ci
def test_an_agent_that_is_signalled_too_stays_for_the_last_save(tmp_path: Path) -> None:
    slow = 'trap "sleep 3; echo last >$0/late.txt; exit 0" TERM; echo started; while :; do sleep 0.1; done'
    with (
        running({"a": {}, "b": {}}, flush_seconds=GENEROUS_SECONDS) as pair,
        Machine(tmp_path / "disk", {"SPORE_DIR": str(pair.nodes["a"].folder)}) as machine,
    ):
        machine.start("slow", ["sh", "-c", slow, machine.outputs]).heard("started")
        machine.process.send_signal(signal.SIGTERM)
        assert pair.terminate("a") == 0
        assert (machine.outputs / "late.txt").exists()
        assert machine.wait() == 75, machine.said()
        pair.spore("b", "restore", "slow", str(tmp_path / "restored"))
    assert (tmp_path / "restored/late.txt").read_text() == "last\n"


def is_zombie(process: psutil.Process) -> bool:
    try:
        return bool(process.status() == psutil.STATUS_ZOMBIE)
    except psutil.NoSuchProcess:
        return False


@set_ups(main="home")
def test_as_pid_1_it_joins_reaps_orphans_and_survives_sigterm(set_up: SetUp, tmp_path: Path) -> None:
    namespace = ["unshare", "--user", "--map-current-user", "--pid", "--fork", "--mount-proc"]
    env = {"SPORE_TOKEN": "" if set_up.to else set_up.token, "SPORE_FLUSH_SECONDS": str(GENEROUS_SECONDS)}
    with Machine(tmp_path / "container", env) as machine:
        machine.to = set_up.to
        command = ["sh", "-c", 'echo "token:$SPORE_TOKEN:"; (true &); "$@"; echo next line', "-", *training(machine)]
        machine.start("contained", command, prefix=namespace).heard("saved 10")
        (init,) = psutil.Process(machine.process.pid).children()
        machine.until(lambda: not any(map(is_zombie, init.children())), "the orphan is reaped")
        init.terminate()
        assert machine.wait() == 75, machine.said()
        assert "token::" in machine.said()
        assert "left: everything accepted here is durable" in (machine.node_of("contained") / "agent.log").read_text()
        assert listed(set_up, "contained", "preempted")["step"] == last_step(machine)


@pytest.mark.slow
@set_ups(main="fleet")
def test_the_workers_of_torchrun_save_on_a_notice(set_up: SetUp, tmp_path: Path) -> None:
    torchrun = [TRAINER_PYTHON, "-m", "torch.distributed.run", "--nproc-per-node=2", "--master-addr=127.0.0.1"]
    with set_up.rent(tmp_path / "disk", "torchrun") as machine:
        port = f"--master-port={free_ports(1)[0]}"
        machine.start("ranks", [*torchrun, port, SCRIPTS / "plain.py", machine.outputs, ENDLESS, 0.2])
        machine.heard(r"(?s)begins at.*begins at")
        machine.until(lambda: list(machine.outputs.glob("step-*")), "it saves")
        machine.give_notice(60)
        assert machine.wait() == 75, machine.said()
        assert machine.said().count("weights") == 2
        step = max(int(path.stem[5:]) for path in machine.outputs.glob("step-*"))
        assert listed(set_up, "ranks", "preempted")["step"] == step


@pytest.mark.slow
def test_a_laptop_that_only_dials_out_keeps_the_run_of_a_rented_machine(tmp_path: Path) -> None:
    hosts = {"laptop": {"address": None}, "gpu": {"ephemeral": True}}
    with running(hosts) as pair:
        data = pair.nodes["gpu"].folder
        with Machine(tmp_path / "first", {"SPORE_DIR": str(data)}) as first:
            first.start("rented", training(first)).heard("saved 10")
            first.process.send_signal(signal.SIGTERM)
            assert first.wait() == 75, first.said()
            step = last_step(first)
        pair.kill("gpu")
        hosts_file = (data / "distributed_hosts.yaml").read_bytes()
        shutil.rmtree(data)
        data.mkdir()
        (data / "distributed_hosts.yaml").write_bytes(hosts_file)
        pair._admit(Identity.load(pair.nodes["laptop"].folder, now=time.time()), "gpu", True, time.time())
        with Machine(tmp_path / "second", {"SPORE_DIR": str(data)}) as second:
            with stopped(pair, "laptop"):  # its lid is closed
                pair.start("gpu")
                second.start("rented", training(second, step + 15)).heard("waiting up to .* laptop cannot be reached")
            assert second.wait() == 0, second.said()
            assert f"begins at {step}\n" in second.said()


@pytest.mark.slow(cases=["False"])
@pytest.mark.parametrize("guest", [False, True])
def test_one_keeper_is_enough_for_rented_machines_that_replace_each_other(tmp_path: Path, guest: bool) -> None:
    """This is also the laptop behind `ssh -R`."""
    with running({"laptop": {}}) as alone:
        scope = ("--guest", "--write", "tunnel/*") if guest else ("--ephemeral",)
        token, step = alone.spore("laptop", "token", "--uses", "3", *scope).stdout.strip(), 0
        for number in range(3):
            with Machine(tmp_path / "disk").join(token, f"gpu-{number}") as machine:
                machine.start("tunnel", training(machine), "--wait", 20).heard(f"(?s)begins at {step}\n.*saved")
                machine.process.send_signal(signal.SIGTERM)
                assert machine.wait() == 75, machine.said()
                step = last_step(machine)


@pytest.mark.main
def test_one_machine_and_a_bucket_need_no_set_up(store: Store, tmp_path: Path) -> None:
    to = ("--to", f"{store.new_bucket()}/runs")
    with Machine(tmp_path / "1", store.env) as first, Machine(tmp_path / "2", store.env) as second:
        first.start("solo", training(first), *to).heard("saved 10")
        assert second.run("solo", training(second), *to) == 1
        assert "the run solo is live on" in second.said()
        first.give_notice(60)
        assert first.wait() == 75, first.said()
        step = last_step(first)
        first.destroy()
        finishes(second, "solo", step, *to)
    with Machine(tmp_path / "3", store.env) as third:
        assert third.run("solo", ["false"], *to, "--same-run") == 0
        assert "solo has finished;" in third.said()
        assert third.run("solo", ["true"], "--to", "s3://no-such-bucket") == 1


@pytest.mark.soak
@set_ups(main="home", without="to")
def test_a_signal_or_a_notice_before_the_start_keeps_the_command_from_running(set_up: SetUp, tmp_path: Path) -> None:
    command = ["touch", tmp_path / "ran"]
    with set_up.rent(tmp_path / "disk", "early") as machine:
        machine.start("early", command, "--hosts=2", "--host-rank=0").heard("for the other hosts")
        machine.process.terminate()
        assert machine.wait() == 75, machine.said()
        assert "SIGTERM came before the command had started" in machine.said()
        machine.start("early", command, "--hosts=2", "--host-rank=0").heard("for the other hosts")
        machine.give_notice(600)
        assert machine.wait() == 75, machine.said()
        assert "so the command was not started" in machine.said()
    assert not (tmp_path / "ran").exists()


@pytest.mark.soak
@set_ups(main="home")
def test_a_run_restarts_the_agent_that_it_has_started(set_up: SetUp, tmp_path: Path) -> None:
    script = "echo started; until [ -e $0/../go ]; do sleep 0.1; done; echo 7 >$0/step-7.pt"
    with Machine(tmp_path / "disk", {"SPORE_TOKEN": "" if set_up.to else set_up.token}) as machine:
        machine.to = set_up.to
        machine.start("revived", ["sh", "-c", script, machine.outputs]).heard("(?m)^started")
        psutil.Process(int((machine.node_of("revived") / "agent.pid").read_text())).kill()
        machine.heard("the agent is back")
        machine.outputs.with_name("go").touch()
        assert machine.wait() == 0, machine.said()
        assert listed(set_up, "revived", "finished")["step"] == 7
