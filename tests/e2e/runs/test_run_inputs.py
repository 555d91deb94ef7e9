"""`spore run --input` on real agents: guests that may only read the inputs continue one run."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from node.base.ipc.errors import CommandError
from node.cli.demo.local_fleet import LocalFleet
from tests.support.clusters.agents import GENEROUS_SECONDS, running
from tests.support.clusters.rented import Machine
from tests.support.error_codes import raises_code

pytestmark = pytest.mark.processes
READ = ["code/*", "model/*", "checkpoint/base/*"]


@pytest.fixture(scope="module")
def fleet() -> Iterator[LocalFleet]:
    with running({"a": {}, "b": {}}) as started:
        yield started


@contextmanager
def guest(fleet: LocalFleet, disk: Path, *runs: str) -> Iterator[Machine]:
    scope = {"guest": True, "read": READ, "write": [f"{run}/*" for run in runs]}
    with Machine(disk) as machine:
        yield machine.join(fleet.ask("a", "token", ttl_seconds=3600, **scope)["token"], disk.name)


def publish(fleet: LocalFleet, folder: Path, name: str, files: dict[str, str]) -> str:
    """Make a watched directory have exactly these files, and return its snapshot."""
    folder.mkdir(exist_ok=True)
    for path in [each for each in folder.rglob("*") if each.is_file() and str(each.relative_to(folder)) not in files]:
        path.unlink()
    for relative, text in files.items():
        (folder / relative).parent.mkdir(exist_ok=True)
        (folder / relative).write_text(text)
        (folder / relative).chmod(0o755)
    fleet.ask("a", "watch", path=str(folder), name=name, keep_last=1)
    return str(fleet.ask("a", "snapshot", name=name, timeout_seconds=GENEROUS_SECONDS)["snapshot"])


def put(fleet: LocalFleet, path: Path, kind: str, name: str) -> None:
    fleet.spore("a", "put", str(path), "--kind", kind, "--name", name, "--wait", "1")


def files_in(folder: Path) -> dict[str, str]:
    found = {str(path.relative_to(folder)): path for path in folder.rglob("*") if path.is_file()}
    return {name: path.read_text() for name, path in found.items()}


def test_later_attempts_get_the_first_version_until_the_user_asks_for_the_newest(
    fleet: LocalFleet, tmp_path: Path
) -> None:
    script = '#!/bin/sh\ncd "${0%/*}"; cat version best.pth base/weights >>outputs/seen; exit "${CODE:-3}"\n'

    def release(number: int, **more: str) -> str:
        (tmp_path / "base").mkdir(exist_ok=True)
        (tmp_path / "base/weights").write_text(f"b{number} ")
        (tmp_path / "best.pth").write_text(f"m{number}")
        put(fleet, tmp_path / "base", "checkpoint", "base/start")
        put(fleet, tmp_path / "best.pth", "model", "best.pth")
        files = {"train": script, "version": f"c{number}", "outputs/seen": "the laptop's", "base/weights": "", **more}
        return publish(fleet, tmp_path / "code", "code", files)

    def attempt(machine: Machine, *options: str) -> int:
        project = machine.outputs.parent
        named = (f"code={project}", f"model/best.pth={project}", f"checkpoint/base/start={project}/base")
        return machine.run("run7", [project / "train"], *(f"--input={each}" for each in named), *options)

    first = release(1, old="only in the first version")
    with guest(fleet, tmp_path / "gpu-1", "run7") as machine:
        assert attempt(machine) == 3, machine.said()
    with raises_code(CommandError, "conflict", match="is an input of run7"):
        fleet.ask("a", "release", name="code", label="run-input")
    fleet.ask("a", "hold", name="code", label="paper", snapshot=first)
    fleet.ask("a", "release", name="code", label="paper")

    second, *_ = [release(number) for number in range(2, 7)]
    fleet.until(
        lambda: second not in [row["snapshot"] for row in fleet.ask("b", "snapshots", name="code")],
        "the second version is pruned",
    )
    with guest(fleet, tmp_path / "gpu-2", "run7") as machine:
        project = machine.outputs.parent
        (project / "mine").write_text("local")
        assert attempt(machine) == 3, machine.said()
        assert machine.said().count("there is a newer one") == 3
        assert (machine.outputs / "seen").read_text() == "c1m1b1 c1m1b1 "

        before = {path: (project / path).stat().st_ino for path in ("train", "base/weights")}
        (project / "best.pth").write_text("damaged")
        assert attempt(machine) == 3, machine.said()
        assert before == {path: (project / path).stat().st_ino for path in before}

        machine.env["CODE"] = "0"
        (project / "train").write_text("the user's edit")
        assert attempt(machine, "--newest-inputs") == 0, machine.said()
        seen = "c1m1b1 c1m1b1 c1m1b1 c6m6b6 "
        expected = {"train": script, "version": "c6", "best.pth": "m6", "base/weights": "b6 ", "mine": "local"}
        assert files_in(project) == expected | {"outputs/seen": seen}
        set_aside = {path.name for path in tmp_path.glob("**/.spore-aside/**/*")}
        assert set_aside & {"train", "version", "old"} == {"train"}
    fleet.spore("b", "restore", "run7", str(tmp_path / "result"))
    assert files_in(tmp_path / "result") == {"seen": seen}
    fleet.ask("b", "release", name="code", label="run-input")


@pytest.mark.slow
def test_the_command_does_not_start_without_its_inputs_or_with_inputs_among_its_outputs(
    fleet: LocalFleet, tmp_path: Path
) -> None:
    publish(fleet, tmp_path / "secret", "secret", {"key": "1"})
    publish(fleet, tmp_path / "tools", "code/tools", {"tool": "1"})
    with guest(fleet, tmp_path / "gpu-3", "run8", "run9") as machine:
        project = machine.outputs.parent
        command = ["touch", project / "ran"]
        assert machine.run("run8", command, f"--input=secret={project}/in") == 1
        assert "there is no input secret" in machine.said()
        assert machine.run("run8", command, f"--input=code/tools={machine.outputs}/in") == 2
        assert "name a directory outside it" in machine.said()
        assert not (project / "ran").exists()

        machine.start("run8", ["sh", "-c", "echo training; sleep 300"], f"--input=code/tools={project}/in")
        machine.heard("training")
        publish(fleet, tmp_path / "tools", "code/tools", {"tool": "2"})
        other = ("run", "--name=run9", f"--dir={project}/other", f"--input=code/tools={project}/in", *command)
        assert machine.spore(*other) == 1
        assert "another run uses" in machine.said()
        assert (project / "in/tool").read_text() == "1"


@pytest.mark.slow
def test_a_run_without_a_snapshot_keeps_its_versions_and_a_deleted_one_does_not(
    fleet: LocalFleet, tmp_path: Path
) -> None:
    publish(fleet, tmp_path / "early", "code/early", {"version": "1"})
    with guest(fleet, tmp_path / "gpu-4", "run11") as machine:
        code = machine.outputs.parent / "code"

        def attempt() -> str:
            command = ["sh", "-c", 'cp "$0/version" "$1"; exit 3', code, machine.outputs]
            assert machine.run("run11", command, f"--input=code/early={code}") == 3, machine.said()
            return (code / "version").read_text()

        assert machine.run("run11", ["true"], f"--input=code/early={machine.outputs}/in") == 2  # before a snapshot
        publish(fleet, tmp_path / "early", "code/early", {"version": "2"})
        assert attempt() == "1"
        fleet.spore("a", "rm", "watch/run11", "--yes")
        (machine.outputs / "version").unlink()  # the new run refuses the files of the deleted one
        assert attempt() == "2"
        publish(fleet, tmp_path / "early", "code/early", {"version": "3"})
        assert attempt() == "2"


def test_an_input_is_not_put_into_the_root(tmp_path: Path) -> None:
    root = tmp_path / "root"
    with running({"a": {"root": str(root)}, "b": {}}) as fleet, Machine(tmp_path / "machine") as machine:
        publish(fleet, tmp_path / "data", "data", {"shard.npz": "1"})
        options = ("--name=run7", f"--dir={machine.outputs}", f"--data-dir={fleet.nodes['a'].folder}")
        assert machine.spore("run", *options, f"--input=data={root}/data", "true") == 2, machine.said()
        assert "name a directory outside it" in machine.said()


@pytest.mark.main
def test_all_hosts_of_a_job_get_the_same_version(fleet: LocalFleet, tmp_path: Path) -> None:
    publish(fleet, tmp_path / "job", "code/job", {"version": "1"})
    token = fleet.ask("a", "token", ttl_seconds=3600, uses=2, ephemeral=True)["token"]
    with Machine(tmp_path / "host-0") as first, Machine(tmp_path / "host-1") as second:
        for rank, host in enumerate((first, second)):
            host.join(token, f"host-{rank}")
            options = ("--hosts=2", f"--host-rank={rank}", f"--input=code/job={host.disk}/code")
            host.start("run10", ["cat", host.disk / "code/version"], *options)
        for host in (first, second):
            assert host.wait() == 0, host.said()
            assert (host.disk / "code/version").read_text() == "1"


@pytest.mark.slow
def test_a_second_guest_gets_a_large_input_that_was_rewritten_on_the_only_node(tmp_path: Path) -> None:
    first = "1" * (6 << 20)
    with running({"a": {}}, copy_max="1MB") as home:
        (tmp_path / "code").mkdir()
        (tmp_path / "code/train.dat").write_text(first)
        home.ask("a", "watch", path=str(tmp_path / "code"), name="code")
        home.until(lambda: home.ask("a", "watches")[0]["files"], "the snapshot")
        for name in ("gpu-1", "gpu-2"):
            with guest(home, tmp_path / name, "run7") as machine:
                project = machine.outputs.parent
                command = ["sh", "-c", f"cd {machine.outputs}; test -e seen || echo 1 >seen; exit 3"]
                assert machine.run("run7", command, f"--input=code={project}") == 3, machine.said()
                assert (project / "train.dat").read_text() == first
            (tmp_path / "code/train.dat").write_text("2" * len(first))
