"""With the defaults, a command that starts over is stopped, and none of its files become the run's newest state."""

import shutil
from pathlib import Path
from zlib import crc32

import psutil
import pytest

from node.base.ipc.client import Client
from tests.support.clusters import jobs
from tests.support.clusters.rented import Machine
from tests.support.clusters.set_ups import SetUp, set_ups
from tests.support.disks.folders import write_folder
from tests.support.programs.checkpoints import saved
from tests.support.programs.layouts import LAYOUTS

pytestmark = pytest.mark.system

# Each attempt has the same line, and runs the part that its variable has.
COMMAND = ["sh", "-c", 'cd "$SPORE_RUN_DIRS"; eval "$PART"']
TRAINS = "echo 800 >ckpt.pt; echo 900 >ckpt.pt; echo 900 >loss.csv; exit 3"
KEEPS_BEST = "echo fair >{0}; echo 100 >{1}; echo good >{0}; echo 900 >{1}; exit 3"
RESUMES = "echo seen $(cat ckpt.pt loss.csv); exit 3"
AWAITS_GO = "echo ready; until [ -e ../go ]; do sleep 0.05; done"


def run_of(machine: Machine) -> str:
    """Name the run after its test's directory, because the tests share a cluster."""
    return f"over-{crc32(bytes(machine.disk.parent))}"


def rent(set_up: SetUp, disk: Path) -> Machine:
    return set_up.rent(disk, f"gpu-{crc32(bytes(disk))}")


def start(machine: Machine, part: str) -> Machine:
    machine.env["PART"] = part
    return machine.start(run_of(machine), COMMAND)


def go(machine: Machine) -> None:
    machine.outputs.with_name("go").touch()


def snapshot(machine: Machine, name: str = "") -> dict:
    with Client(machine.node_of(run_of(machine))) as client:
        return client.ask("snapshot", name=name or run_of(machine))


@set_ups(main="to")
@pytest.mark.parametrize("has_same_disk", [False, True])
def test_the_next_attempt_gets_the_state_before_the_stopped_one(
    set_up: SetUp, tmp_path: Path, has_same_disk: bool
) -> None:
    with rent(set_up, tmp_path / "a") as first, rent(set_up, tmp_path / "b") as second:
        assert start(first, TRAINS).wait() == 3, first.said()
        start(first, f"echo 1 | tee new.log >loss.csv; {AWAITS_GO}; echo 100 >ckpt.pt; exit 0").heard("ready")
        snapshot(first)
        go(first)
        assert first.wait() == 1, first.said()
        assert "--resume-args" in first.said()
        last = first if has_same_disk else second
        assert start(last, RESUMES).wait() == 3, last.said()
        assert "seen 900 900" in last.said()
        assert not (last.outputs / "new.log").exists()


@pytest.mark.ci
@set_ups(main="home")
def test_the_best_model_survives_an_attempt_that_ends_before_its_first_checkpoint(set_up: SetUp, tmp_path: Path):
    with rent(set_up, tmp_path / "a") as first, rent(set_up, tmp_path / "b") as second:
        assert start(first, KEEPS_BEST.format("best.pt", "step_900.pt")).wait() == 3, first.said()
        assert start(first, "echo worse >best.pt; exit 3").wait() == 1, first.said()
        assert "wrote best.pt again" in first.said()
        assert start(second, "echo seen $(cat step_900.pt best.pt); exit 3").wait() == 3, second.said()
        assert "seen 900 good" in second.said()


@set_ups(main="home")
@pytest.mark.parametrize("checkpoint", ["step_900.pt", "last.pt"])
@pytest.mark.parametrize("ending", ["failure", "notice", "kill"])
def test_an_overwritten_model_stays_until_the_command_resumes(
    set_up: SetUp, tmp_path: Path, checkpoint: str, ending: str
) -> None:
    with rent(set_up, tmp_path / "a") as first, rent(set_up, tmp_path / "b") as second:
        assert start(first, KEEPS_BEST.format("model.pt", checkpoint)).wait() == 3, first.said()
        start(first, f"echo worse >model.pt; {AWAITS_GO}; exit 3").heard("ready")
        snapshot(first)
        if ending == "failure":
            go(first)
            assert first.wait() == 1, first.said()
        elif ending == "notice":
            first.give_notice(120)
            assert first.wait() == 1, first.said()
        else:
            first.kill()
        has_same_disk = ending != "notice" and checkpoint != "last.pt"
        if has_same_disk and ending == "kill" and not set_up.to:
            first.start_agent()
        last = first if has_same_disk else second
        assert start(last, f"echo seen $(cat {checkpoint} model.pt); exit 3").wait() == 3, last.said()
        assert "seen 900 good" in last.said()


@set_ups(main="home")
@pytest.mark.parametrize(("rest", "code"), [("cat step_7.pt", 3), ("echo 8 >step_8.pt", 3), ("true", 0)])
def test_a_rewritten_side_file_counts_once_the_command_goes_on(
    set_up: SetUp, tmp_path: Path, rest: str, code: int
) -> None:
    with rent(set_up, tmp_path / "a") as machine:
        assert start(machine, "echo old >norm_stats.pt; echo 7 >step_7.pt; exit 3").wait() == 3, machine.said()
        assert start(machine, f"echo new >norm_stats.pt; {rest}; exit {code}").wait() == code, machine.said()
        assert "not completed" not in machine.said()
        set_up.spore("restore", run_of(machine), tmp_path / "back")
        assert [file.read_text() for file in tmp_path.glob("back/norm_stats*")] == ["new\n"]


@set_ups(main="home")
@pytest.mark.parametrize(("save", "code"), [("last.pt", 1), ("vit.pt", 3)])
def test_the_next_save_decides_on_an_attempt_that_has_overwritten_a_model(
    set_up: SetUp, tmp_path: Path, save: str, code: int
) -> None:
    with rent(set_up, tmp_path / "a") as machine:
        assert start(machine, KEEPS_BEST.format("model.pt", "last.pt")).wait() == 3, machine.said()
        start(machine, f"echo new >model.pt; {AWAITS_GO}; echo new >{save}; exit 3").heard("ready")
        assert "has not started over" in snapshot(machine)["why"]
        go(machine)
        assert machine.wait() == code, machine.said()
        set_up.spore("restore", run_of(machine), tmp_path / "back")
        contents = [(tmp_path / "back" / name).read_text() for name in ("model.pt", save)]
        assert contents == (["good\n", "900\n"] if code == 1 else ["new\n", "new\n"])
        assert code == 1 or "not completed" not in machine.said()


@pytest.mark.parametrize("set_up", ["home"], indirect=True)
def test_an_overwritten_model_stays_in_a_directory_without_the_checkpoint(set_up: SetUp, tmp_path: Path) -> None:
    with rent(set_up, tmp_path / "a") as machine:
        machine.cwd = machine.outputs.parent
        trains = KEEPS_BEST.format("main/model.pt", "outputs/step_9.pt")
        for part, code in ((trains, 3), ("echo worse >main/model.pt; exit 3", 1), ("exit 3", 3)):
            machine.env["PART"] = part
            assert machine.run(run_of(machine), ["sh", "-c", 'eval "$PART"'], "--dir", "main") == code, machine.said()
        assert "restored to step_9.pt" in machine.said()
        assert (machine.cwd / "main/model.pt").read_text() == "good\n"


@set_ups(main="home")
def test_two_attempts_that_repeat_the_same_steps_elsewhere_raise_the_alert(set_up: SetUp, tmp_path: Path) -> None:
    with rent(set_up, tmp_path / "a") as machine:
        for number, is_alert in enumerate((False, False, True)):
            saves = "step_1.pt" if number else "step_1.pt step_2.pt"
            part = f"mkdir version_{number}; cd version_{number}; echo {number} | tee {saves}; exit 3"
            assert start(machine, part).wait() == 3, machine.said()
            assert "--rollback" not in machine.said()
            with Client(machine.node_of(run_of(machine))) as client:
                (row,) = (row for row in client.ask("runs") if row["name"] == run_of(machine))
            assert ("two attempts in a row" in (row["went_backwards"] or "")) == is_alert, row
        protected = [row for row in set_up.snapshots(machine, run_of(machine)) if row["rule"] == "protected"]
        assert "version_0/step_2.pt" in [row["checkpoint"] for row in protected]


@pytest.mark.parametrize("set_up", ["to", "home"], indirect=True)
@pytest.mark.parametrize("is_checkpoint_in_main", [False, True])
def test_each_directory_returns_to_its_state_before_the_stopped_attempt(
    set_up: SetUp, tmp_path: Path, is_checkpoint_in_main: bool
) -> None:
    saves, logs = ("main", "outputs") if is_checkpoint_in_main else ("outputs", "main")

    def attempt(machine: Machine, part: str) -> Machine:
        machine.cwd = machine.outputs.parent
        machine.env["PART"] = part
        return machine.start(run_of(machine), ["sh", "-c", 'eval "$PART"'], "--dir", "main")

    with rent(set_up, tmp_path / "a") as first, rent(set_up, tmp_path / "b") as second:
        assert (
            attempt(first, f"echo 8 >{saves}/ckpt.pt; echo 900 | tee {saves}/ckpt.pt >{logs}/loss.csv; exit 3").wait()
            == 3
        ), first.said()
        attempt(first, f"echo 1 >{logs}/loss.csv; {AWAITS_GO}; echo 100 >{saves}/ckpt.pt").heard("ready")
        snapshot(first, str(first.cwd / logs))
        (first.disk / "go").touch()
        assert first.wait() == 1, first.said()
        for machine in (second, first) if is_checkpoint_in_main else (first,):
            assert attempt(machine, f"echo seen $(cat {saves}/ckpt.pt {logs}/loss.csv); exit 3").wait() == 3
            assert "seen 900 900" in machine.said()


@set_ups(main="home", without="to")
@pytest.mark.parametrize("frozen", ["spore run", "the agent"])
def test_a_machine_that_dies_before_the_stop_replaces_nothing(set_up: SetUp, tmp_path: Path, frozen: str) -> None:
    with rent(set_up, tmp_path / "a") as first, rent(set_up, tmp_path / "b") as second:
        assert start(first, TRAINS).wait() == 3, first.said()
        start(first, f"{AWAITS_GO}; echo 100 >ckpt.pt; touch ../saved; sleep 60").heard("ready")
        psutil.Process(first.process.pid if frozen == "spore run" else first.agent.pid).suspend()
        go(first)
        first.until(first.outputs.with_name("saved").exists, "the command has saved")
        if frozen == "spore run":
            first.until(lambda: "started over" in snapshot(first)["why"], "the agent refuses the save")
        first.kill()
        last = second if frozen == "spore run" else first.start_agent()
        assert start(last, RESUMES).wait() == 3, last.said()
        assert "seen 900 900" in last.said()


@pytest.mark.main
@set_ups(main="home", without="to")
@pytest.mark.parametrize("reader", ["an outer watch", "the root"])
def test_other_reads_of_the_agent_are_not_the_commands(set_up: SetUp, tmp_path: Path, reader: str) -> None:
    with rent(set_up, tmp_path / "a") as machine:
        assert start(machine, TRAINS).wait() == 3, machine.said()
        start(machine, f"{AWAITS_GO}; echo 100 >ckpt.pt; sleep 60").heard("ready")
        with Client(machine.data) as client:
            if reader == "the root":
                folder = Path(client.ask("status")["store"]["root"], "checkpoints/step-1")
                folder.mkdir(parents=True)
                for link in (folder / "model.pt", folder.with_name("linked.pt")):
                    link.symlink_to(machine.outputs / "ckpt.pt")
                machine.spore("safe", "--wait", "2")
            else:
                client.ask("watch", path=str(machine.outputs.parent), name="outer", keep_last=0)
                assert snapshot(machine, "outer")["files"] == 2
        go(machine)
        assert machine.wait() == 1, machine.said()
        assert "resumed from" not in machine.said()


@set_ups(main="home")
def test_a_job_that_skips_its_finished_work_exits_with_0(set_up: SetUp, tmp_path: Path) -> None:
    with rent(set_up, tmp_path / "a") as machine:
        assert start(machine, "mkdir fold_1; echo 1 | tee part_7.pt >fold_1/last.pt; exit 3").wait() == 3
        shutil.rmtree(machine.outputs)
        assert start(machine, "mkdir fold_2; echo 2 | tee part_2.pt >fold_2/last.pt").wait() == 0, machine.said()
        assert "warning" not in machine.said()


@set_ups(main="home")
@pytest.mark.parametrize("option", ["--fresh", "--no-require-resume"])
def test_the_printed_options_let_a_stopped_command_start_over(set_up: SetUp, tmp_path: Path, option: str) -> None:
    with rent(set_up, tmp_path / "a") as machine:
        assert start(machine, TRAINS).wait() == 3, machine.said()
        assert start(machine, "echo 100 | tee ckpt.pt >loss.csv; exit 3").wait() == 1, machine.said()
        assert option in machine.said()
        assert machine.run(run_of(machine), COMMAND, option) == 3, machine.said()
        shutil.rmtree(machine.outputs)
        assert start(machine, RESUMES).wait() == 3, machine.said()
        assert "seen 100 100" in machine.said()


@set_ups(main="fleet", without="to")
def test_a_job_on_two_hosts_is_stopped_only_if_it_has_not_read_its_save(set_up: SetUp, tmp_path: Path) -> None:
    with rent(set_up, tmp_path / "a") as first, rent(set_up, tmp_path / "b") as second:

        def job(step: int, script: str) -> int:
            for host, machine in enumerate((first, second)):
                shutil.rmtree(machine.outputs, ignore_errors=True)
                write_folder(machine.disk / "next", LAYOUTS["DCP"].shares()[host] | {"state.pt": saved(step)})
                machine.env["PART"] = f"{script}; mkdir -p step-{step}; cp -r ../../next/. step-{step}; exit 3"
                jobs.start(machine, host, run_of(first), 'eval "$PART"', "--require-resume", "--safe-wait", 5)
            second.wait()
            return first.wait()

        assert job(900, "true") == 3, first.said()
        assert job(900, "true") == 1, first.said()
        assert job(1000, 'cat "$SPORE_RESUME_FROM"/state.pt >/dev/null') == 3, first.said()
        assert "resumed from step-900" in first.said()
