"""Tests `spore run` on two hosts with real agents. The trainers are scripts that write each framework's files."""

import json
import os
import shlex
import shutil
import subprocess
from collections.abc import Iterator, Sequence
from datetime import datetime
from functools import cache
from pathlib import Path
from random import Random
from typing import Any

import pytest

from node.base.ipc.client import Client
from node.commands.restore.publication import Aside
from node.commands.restore.source import Source
from node.run.hosts.restored_saves import RunSaves
from node.run.hosts.saves import Recipient, Saves
from storage.portable.shares import PARTIAL
from storage.snapshots.entries import RESTORING
from tests.support.clusters.agents import GENEROUS_SECONDS
from tests.support.clusters.jobs import below, saves, start
from tests.support.clusters.rented import ROOT, SPORE, Machine
from tests.support.clusters.set_ups import SetUp, set_ups
from tests.support.disks.folders import read_folder, write_folder
from tests.support.programs.checkpoints import saved
from tests.support.programs.layouts import LAYOUTS, Files

pytestmark = [pytest.mark.processes, set_ups(main="fleet", without="to")]
WAITING = "echo started; exec sleep 600"


@pytest.fixture
def hosts(set_up: SetUp, tmp_path: Path) -> Iterator[list[Machine]]:
    a, b = ({"SPORE_DIR": str(set_up.shared(node).data)} for node in "ab")
    with Machine(tmp_path / "a", a) as first, Machine(tmp_path / "b", b) as second:
        yield [first, second]


def resumes_on_empty_disks(hosts: Sequence[Machine], name: str) -> list[Files]:
    for machine in hosts:
        shutil.rmtree(machine.outputs)
    saves(hosts, name, [{}, {}])
    return [files_of(machine) for machine in hosts]


def files_of(machine: Machine) -> Files:
    found = (path for path in machine.outputs.rglob("*") if path.is_file())
    named = {str(path.relative_to(machine.outputs)): path for path in found}
    return {name: path.read_bytes() for name, path in named.items() if path.name != ".spore-partial"}


@pytest.mark.main
def test_each_host_gets_what_its_ranks_load_of_the_newest_whole_step(set_up: SetUp, hosts: list[Machine]) -> None:
    """One run saves every layout at step 100. At step 200 only the first host finishes, and writes its trackers."""
    layouts = {name.lower(): LAYOUTS[name] for name in ("DCP", "DeepSpeed", "Megatron", "verl")}
    shares: list[Files] = [{"log.txt": b"first"}, {"log.txt": b"second"}]
    for folder, layout in layouts.items():
        for files, share in zip(shares, layout.shares(), strict=True):
            files.update(below(f"{folder}/{layout.name}", share))
    saves(hosts, "layouts", shares)
    later = {path.replace("100/", "200/"): content for path, content in shares[0].items()}
    later |= {"deepspeed/latest": b"global_step200", "megatron/latest_checkpointed_iteration.txt": b"200"}
    saves(hosts, "layouts", [later, {}], code=3)
    saves(hosts, "layouts", [{}, {}])
    assert not [path for path in files_of(hosts[0]) if "200/" in path]
    assert hosts[0].set_aside("verl/global_step_200/actor")
    assert not hosts[0].set_aside("*/*100")

    trackers = {f"{folder}/latest_checkpointed_iteration.txt": b"100" for folder in ("megatron", "verl")}
    trackers["deepspeed/latest"] = b"global_step100"
    for host, files in enumerate(resumes_on_empty_disks(hosts[::-1], "layouts")):
        other = shares[1 - host]
        common = {path: other[path] for path in other if "_rank_" not in path or "model_states" in path}
        sparse = {path: bytes(80) + other[path][80:] for path in other if path.startswith("dcp/step-100/__")}
        assert files == common | sparse | shares[host] | trackers
    set_up.fleet.until(
        lambda: [(r["step"], r["durable"]) for r in set_up.runs() if r["name"] == "layouts"] == [(100, True)],
        "a hears that the snapshot of the first host, which is b now, is durable",
        GENEROUS_SECONDS,
    )

    alone = hosts[0]
    shutil.rmtree(alone.outputs)
    assert alone.run("layouts", ["true"], "--hosts", 1, "--again") == 0, alone.said()
    assert files_of(alone) == shares[1] | shares[0] | trackers


@pytest.mark.slow(cases=["True-fleet"])
@pytest.mark.parametrize("is_damaged", [False, True])
def test_an_interrupted_restore_continues_within_a_file(
    set_up: SetUp, hosts: list[Machine], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_damaged: bool
) -> None:
    name, folder, large = f"cut-{is_damaged}", tmp_path / "restored", Random(1).randbytes(8 << 20)
    first, second = (below("step-100", share) for share in LAYOUTS["DCP"].shares())
    saves(hosts, name, [first | {"step-100/large.bin": large, "log.txt": b"1"}, second])
    blocks, received = Source.blocks, []

    def interrupted(self: Source, *arguments: Any) -> Iterator[memoryview]:
        for block in blocks(self, *arguments):
            is_halfway = sum(received) < len(large) // 2 <= sum(received) + len(block)
            received.append(len(block))
            yield block
            if is_halfway:
                raise KeyboardInterrupt

    def restore() -> None:
        RunSaves(set_up.shared("a").data, name).restore(folder, None, "", "", False, print, None)

    monkeypatch.setattr(Source, "blocks", interrupted)
    with pytest.raises(KeyboardInterrupt):
        restore()
    begun = max((folder / RESTORING).rglob("*"), key=lambda path: path.stat().st_size)
    if is_damaged:
        begun.write_bytes(b"other")
    restore()
    assert (folder / "step-100/large.bin").read_bytes() == large
    assert is_damaged or sum(received) < 1.25 * len(large)
    assert not (folder / RESTORING).exists()


@pytest.mark.soak
def test_a_save_is_restored_alike_from_an_agent_that_states_no_shares(
    set_up: SetUp, hosts: list[Machine], tmp_path: Path
) -> None:
    first, second = (below("step-100", share) for share in LAYOUTS["DCP"].shares())
    first |= {"step-100/data/position": b"0", "step-100/empty": b"", "log.txt": b"1"}
    saves(hosts, "alike", [first, second | {"step-100/data/position": b"1"}])

    def restored(folder: Path, omitted_field: str) -> dict[Path, object]:
        folder.mkdir()
        run = Saves(set_up.shared("a").data, "alike", folder)
        (save,) = run.rows()
        save.pop(omitted_field, None)
        run.restore_step([save], Recipient(1, only_own_ranks=True, may_take_host_files=True), Aside(str(folder)))
        assert (folder / "step-100/data/position").read_bytes() == b"1"
        found: dict[Path, object] = {}
        for path in folder.rglob("*"):
            is_saved = path.is_file() and path.name != PARTIAL
            content = (path.read_bytes(), path.stat().st_mtime_ns) if is_saved else None
            found[path.relative_to(folder)] = (path.stat().st_mode, content)
        return found

    umask = os.umask(0o027)
    try:
        assert restored(tmp_path / "parts", "") == restored(tmp_path / "archive", "shares")
    finally:
        os.umask(umask)


@pytest.mark.main
def test_hosts_agree_on_files_of_their_own_and_copy_those_that_only_the_first_writes(hosts: list[Machine]) -> None:
    own = [{"step-1/state.pt": saved(host)} for host in range(2)]
    own[1] = {"step-0/state.pt": saved(3)} | own[1]  # no restore overwrites this one on the machine that changes ranks
    saves(hosts, "own", [own[0] | {"step-2/state.pt": saved(2)}, own[1]])
    saves(hosts[::-1], "own", [{}, {}])  # the machines swap their ranks
    assert [files_of(machine) for machine in hosts[::-1]] == own

    for machine in hosts:
        shutil.rmtree(machine.outputs)
    for step in (1, 2, 3, 4):
        saves(hosts, "first", [last := {f"step-{step}.pt": saved(step)}, {}])
    assert list(files_of(hosts[1])) == ["step-3.pt"]  # the earlier copies are deleted
    assert resumes_on_empty_disks(hosts, "first")[1] == last


@pytest.mark.slow
@pytest.mark.parametrize("path", ["state-{}.foo", "state-{}/actor.foo"])
def test_hosts_agree_on_selected_checkpoints(hosts: list[Machine], path: str) -> None:
    name = f"selected-{len(path)}"
    options = ("--checkpoints", "state-*")
    own = [{path.format(1): b"host %d" % host} for host in range(2)]
    saves(hosts, name, [own[0] | {path.format(2): b"ahead"}, own[1]], options=options)
    saves(hosts, name, [{}, {}], options=options)
    assert [files_of(machine) for machine in hosts] == own


def spore(machine: Machine, *words: object) -> str:
    command = [*SPORE, *map(str, words)]
    return subprocess.run(command, env=machine.env, cwd=ROOT, check=True, capture_output=True, text=True).stdout


@pytest.mark.slow
@pytest.mark.parametrize(("good", "later"), [("step-90", "step-{}"), ("last", "last")])
def test_a_job_that_ignores_its_checkpoint_is_rolled_back_with_the_printed_command(
    hosts: list[Machine], tmp_path: Path, good: str, later: str
) -> None:
    name, state = f"back-{good}", cache(saved)

    def job(path: str, content: int, script: str = "true", options: Sequence[str] = ()) -> None:
        for host, machine in enumerate(hosts):
            write_folder(machine.disk / "next", LAYOUTS["DCP"].shares()[host] | {"state.pt": state(content)})
            saving = f"{script}; mkdir -p {path}; cp -r ../../next/. {path}; exit 3"
            start(machine, host, name, saving, "--keep-last", 1, *options)
        assert [machine.wait() for machine in hosts] == [3, 3], [machine.said() for machine in hosts]

    reads = 'cat "$SPORE_RESUME_FROM"/state.pt >/dev/null'
    job(good, 9)
    saved_at = datetime.now().astimezone().isoformat()
    job(later.format(1), 1, options=["--no-require-resume"])
    words = shlex.split(hosts[0].heard("stop this run and use: spore (.*)")[1])
    assert "without reading the restored" in hosts[0].said()
    save_id = words[words.index("--rollback") + 1]
    for step in (2, 3):
        job(later.format(step), step, reads)
        assert "is protected" not in hosts[0].said()
        assert ["warning" in machine.said() for machine in hosts] == [False, False]

    spore(hosts[1], "restore", name, "--hold", "paper", "--snapshot", save_id)
    rows = json.loads(spore(hosts[1], "restore", name, "--list", "--json"))
    assert {row["snapshot"]: (row["checkpoint"], row["hold"]) for row in rows}[save_id] == (good, "paper")
    assert save_id in spore(hosts[1], "restore", name, "--release", "paper")
    spore(hosts[0], "restore", name, tmp_path / "newest")
    assert (tmp_path / "newest" / later.format(3) / "state.pt").read_bytes() == state(3)
    spore(hosts[0], "restore", name, tmp_path / "one", "--only", "*/state.pt")
    assert read_folder(tmp_path / "one") == {f"{later.format(3)}/state.pt": state(3)}
    spore(hosts[0], "restore", name, tmp_path / "then", "--only", good, "--at", saved_at)
    assert (tmp_path / "then" / good / "state.pt").read_bytes() == state(9)

    assert f"continues from {good}" in spore(hosts[0], *words)
    saves(hosts[::-1], name, [{}, {}])
    shutil.rmtree(hosts[1].outputs)
    assert hosts[1].run(name, ["true"], "--hosts", 1, "--again") == 0, hosts[1].said()
    for machine in hosts:
        assert f"{name} is restored to {good}\n" in machine.said()
        assert files_of(machine)[f"{good}/state.pt"] == state(9)


@pytest.mark.slow
def test_a_host_that_starts_again_stops_the_other(hosts: list[Machine]) -> None:
    first, second = hosts
    start(second, 1, "stops", WAITING).heard(r"waiting up to 900 s for the other hosts.*not host 0")
    start(first, 0, "stops", "echo started").heard("started")
    assert first.wait() == 0, first.said()
    second.heard("started")
    start(first, 0, "stops", WAITING)
    assert second.wait() == 75, second.said()
    assert "host 0 has started again" in second.said()
    start(second, 1, "stops", WAITING).heard("started")
    first.heard("started")
    for machine in hosts:
        machine.process.terminate()
    assert [machine.wait() for machine in hosts] == [75, 75]


@pytest.mark.slow
def test_under_a_launcher_each_rank_has_a_wrapper_and_hosts_may_share_the_directory(
    set_up: SetUp, tmp_path: Path
) -> None:
    def job(script: str) -> list[str]:
        ranks = []
        for rank in range(4):
            env = {"SPORE_DIR": str(set_up.shared("ab"[rank // 2]).data), "RANK": str(rank)}
            env |= {"GROUP_WORLD_SIZE": "2", "GROUP_RANK": str(rank // 2), "LOCAL_WORLD_SIZE": "2"}
            shutil.rmtree(tmp_path / str(rank), ignore_errors=True)
            ranks.append(machine := Machine(tmp_path / str(rank), env))
            machine.outputs = tmp_path / "shared"
            machine.start("ranks", ["sh", "-c", f"cd $0; {script}", machine.outputs], "--again", "--wait", 90)
        try:
            assert [machine.wait() for machine in ranks] == [0] * 4, [machine.said() for machine in ranks]
            return [machine.said() for machine in ranks]
        finally:
            for machine in ranks:
                machine.destroy()

    job("[ $RANK != 1 ] || { sleep 1; echo late >step-1.pt; }")
    shutil.rmtree(tmp_path / "shared")
    assert all("from late\n" in said for said in job('echo from $(cat "$SPORE_RESUME_FROM")'))


@pytest.mark.soak
def test_one_host_replaces_a_save_only_by_changing_it(hosts: list[Machine]) -> None:
    shares = [below("last", share | {"state.dat": b"old" * (2 << 20)}) for share in LAYOUTS["DCP"].shares()]
    saves(hosts, "copied", shares)
    own_share = resumes_on_empty_disks(hosts, "copied")[1]  # the first host also restores its snapshot
    alone = hosts[0]
    assert alone.run("copied", ["true"], "--hosts", 1, "--again") == 0, alone.said()
    assert resumes_on_empty_disks(hosts, "copied")[1] == own_share
    script = "cd $0/last; cat * >/dev/null; echo new >state.dat; touch * .metadata"
    assert alone.run("copied", ["sh", "-c", script, alone.outputs], "--hosts", 1, "--again") == 0, alone.said()
    assert [files["last/state.dat"] for files in resumes_on_empty_disks(hosts, "copied")] == [b"new\n"] * 2


def test_a_restored_save_is_safe_until_it_is_changed(hosts: list[Machine], tmp_path: Path) -> None:
    first, second = (below("step-100", share) for share in LAYOUTS["DCP"].shares())
    saves(hosts, "copied", [first | {"log.txt": b"1"}, second])
    machine, folder = hosts[0], tmp_path / "restored"
    assert machine.spore("restore", "copied", folder) == 0

    def reported() -> list[str]:
        with Client(Path(machine.env["SPORE_DIR"])) as client:  # other tests have used this node too
            groups = client.ask("safe", deadline_seconds=10)["unprotected"]
        return [group["example"] for group in groups if group["example"].startswith(str(tmp_path))]

    assert reported() == []
    changed = folder / min(second)
    changed.write_bytes(b"other")
    assert reported() == [str(changed)]


def test_a_job_starts_over_once_and_leaves_the_saves_of_its_earlier_training(hosts: list[Machine]) -> None:
    saves(hosts, "fresh", [below("step-100", share) for share in LAYOUTS["DCP"].shares()], code=3)
    saves(hosts, "fresh", [{"log.txt": b"first"}, {"log.txt": b"second"}], code=3, options=["--fresh"])
    for machine in hosts:
        assert "from ." in machine.said()
        shutil.rmtree(machine.outputs)
    saves(hosts, "fresh", [{}, {}], code=3, options=["--fresh"])
    assert [files_of(machine) for machine in hosts] == [{"log.txt": b"first"}, {"log.txt": b"second"}]
    saves(hosts, "fresh", [{}, {}], options=["--fresh", "--safe-wait", "20"])  # another command
    assert [files_of(machine) for machine in hosts] == [{}, {}]
