"""Tests the hooks with the real frameworks, in an environment that has the client but not the agent."""

import json
import logging
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import Future
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import spore
from node.cli.demo.local_fleet import LocalFleet
from spore import api
from spore.hooks import Run, runs, slime
from spore.hooks.vllm import SporeClient
from tests.support.clusters.agents import GENEROUS_SECONDS, HOSTS, ROUTING, running
from tests.support.disks.folders import write_folder
from tests.support.paths import ROOT

pytestmark = pytest.mark.processes
PROGRAMS = ROOT / "tests/trainers"
PYTHON = Path(sys.prefix, "trainers/bin/python")
PROGRAM_SECONDS = 600.0  # the first import of torch compiles it
KINDS = {
    "weights": {"min_copies": 1},
    "steps": {"min_copies": 1, "keep": 3},
    "everywhere": {"min_copies": 1, "strategy": "broadcast"},
}
WEIGHTS = {"kinds": KINDS}


@pytest.fixture(scope="module")
def client(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a directory that looks like an installation of the client."""
    assert PYTHON.exists(), "`make test-system` installs the trainers, with tests/setup/trainers.sh"
    folder = tmp_path_factory.mktemp("installed")
    (folder / "spore").symlink_to(Path(spore.__file__).parent)
    entry = b"[fsspec.specs]\nspore = spore.hooks.filesystem:SporeFileSystem\n"
    write_folder(folder / "spore_client-0.dist-info", {"METADATA": b"Name: spore-client\n", "entry_points.txt": entry})
    return folder


@pytest.fixture(scope="module")
def agents() -> Iterator[LocalFleet]:
    with running(sections=WEIGHTS) as fleet:
        yield fleet


@pytest.fixture
def fleet(agents: LocalFleet, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> LocalFleet:
    monkeypatch.setenv("SPORE_DIR", str(agents.nodes["a"].folder))
    monkeypatch.chdir(tmp_path)
    return agents


class Program:
    """Runs a program of `tests/trainers` with its own home directory and node."""

    def __init__(self, client: Path, machine: Path, node: Path, name: str, *arguments: object) -> None:
        machine.mkdir()
        self.out, self.errors = machine / "out.txt", machine / "errors.txt"
        env = {"PYTHONPATH": str(client), "SPORE_DIR": str(node), "HOME": str(machine), "SPORE_WEIGHTS": "npz/run"}
        env |= {"PATH": os.environ["PATH"], "OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1", "GLOO_SOCKET_IFNAME": "lo"}
        command = [PYTHON, PROGRAMS / f"{name}.py", *map(str, arguments)]
        with self.out.open("w") as out, self.errors.open("w") as errors:
            self.process = subprocess.Popen(command, cwd=machine, env=env, stdout=out, stderr=errors)

    def __enter__(self) -> Program:
        return self

    def __exit__(self, *_: object) -> None:
        self.process.kill()
        self.process.wait()

    def said(self) -> list[str]:
        assert not self.process.poll(), self.errors.read_text()
        return [line for line in self.out.read_text().splitlines() if not line.startswith("{")]

    def ended(self) -> list[str]:
        self.process.wait(PROGRAM_SECONDS)
        return self.said()


@pytest.mark.slow
@pytest.mark.release("trainers")
def test_a_real_trainer_resumes_on_a_new_node_after_its_node_dies(client: Path, tmp_path: Path) -> None:
    hosts = {
        **HOSTS,
        "a": {"provider": "one", "ephemeral": True, "bandwidth_limit": "8 MB/s"},
        "d": {"provider": "four"},
    }
    hosts = {name: hosts[name] for name in "bcad"}  # the first is the issuer
    with running(hosts, only=("a", "b", "c")) as fleet:
        a, d = fleet.nodes["a"].folder, fleet.nodes["d"].folder
        with Program(client, tmp_path / "first", a, "hugging_face", "out", 10**6) as trainer:
            fleet.until(lambda: len(trainer.said()) > 3, "three checkpoints", PROGRAM_SECONDS)
            trainer.process.send_signal(signal.SIGSTOP)
            fleet.kill("a")
            said = trainer.said()
        shutil.rmtree(tmp_path / "first")
        shutil.rmtree(a)
        kept, _, fits = said[1].partition(" fits ")
        assert (said[0], kept) == ("begins at 0", "kept checkpoint/checkpoints/run7/checkpoint-20")
        assert 0 <= int(fits) <= ROUTING["flush_seconds"] * 8_000_000

        fleet.until(
            lambda: all(fleet.ask(node, "status")["members"]["alive"] == 2 for node in "bc"),
            "a is missed",
            GENEROUS_SECONDS,
        )
        fleet.start("d")  # a new node, which does not know this run
        last = 20 * (len(said) - 1)  # the last step reported as replicated; the next one may be replicated too
        output = fleet.nodes["d"].root / "checkpoints/run7"  # a watched directory
        with Program(client, tmp_path / "second", d, "hugging_face", output, last + 40) as trainer:
            begins, *_, kept, ends = trainer.ended()
        assert begins in (f"begins at {last}", f"begins at {last + 20}")
        assert kept == f"kept checkpoint/checkpoints/run7/checkpoint-{last + 40} fits None"
        assert ends == f"ends at {last + 40}"


def test_the_callback_keeps_the_sigterm_checkpoint_the_best_one_and_the_final_model(
    fleet: LocalFleet, client: Path, tmp_path: Path
) -> None:
    a, b = fleet.nodes["a"].folder, fleet.nodes["b"].folder
    with Program(client, tmp_path / "machine", a, "moved_trainer", a, b) as trainer:
        assert trainer.ended() == ["begins at 0", "ends at 7", "begins at 7", "ends at 12", "has the best weights"]
    model = spore.get("checkpoint/checkpoints/moved/model").path
    best = spore.get("checkpoint/checkpoints/moved/best").path
    assert (model / "model.safetensors").read_bytes() == (best / "model.safetensors").read_bytes()
    assert not list(model.glob("checkpoint-*"))
    assert {path.name for path in model.iterdir() if path.is_dir()} == {"1_Pooling", "router"}
    for name in ("1_Pooling/config.json", "router/query/config.json"):
        assert (model / name).read_text() == name
    assert json.loads((best / "trainer_state.json").read_text())["global_step"] == 2


@pytest.mark.main
def test_lightning_resumes_on_another_node(fleet: LocalFleet, client: Path, tmp_path: Path) -> None:
    a, b = fleet.nodes["a"].folder, fleet.nodes["b"].folder
    with Program(client, tmp_path / "machine", a, "with_lightning", "out", a, b) as trainer:
        assert trainer.ended() == [
            "begins at 0",
            "kept checkpoint/checkpoints/lit/epoch=1-step=10.ckpt",
            "begins at 10",
            "kept checkpoint/checkpoints/lit/epoch=3-step=20.ckpt",
        ]


@pytest.mark.slow
def test_ranks_without_a_shared_disk_store_complete_checkpoints(
    fleet: LocalFleet, client: Path, tmp_path: Path
) -> None:
    a, meeting = fleet.nodes["a"].folder, tmp_path / "meeting"
    with (
        Program(client, tmp_path / "host-0", a, "two_hosts", 0, meeting) as first,
        Program(client, tmp_path / "host-1", fleet.nodes["b"].folder, "two_hosts", 1, meeting) as second,
    ):
        assert (
            first.ended()
            == second.ended()
            == [
                "save [10, 11]",
                "save [20, 21]",
                "async_save checkpoint/checkpoints/sharded/step-30 [30, 31]",
                "fsspec [30, 31]",
                "own files 1",
                *["is its own True"] * 3,
                "only rank 0 saved 1",
                "through rank 0 [50, 51]",
                "refused to mix files",
                "raised on this rank",
            ]
        )
    shards = [fleet.nodes["c"].root / f"checkpoints/published/last/__{rank}_0.distcp" for rank in range(2)]
    fleet.until(lambda: all(map(Path.exists, shards)), "a broadcast kind is published", GENEROUS_SECONDS)
    assert [each.stream for each in spore.ls("everywhere/checkpoints/published/own*")] == [True]
    version = spore.get("npz/run/weight_v000001").path
    assert (version / "model-00001-of-00002.safetensors").read_bytes() == b"\1" * (17 << 20)
    assert len(os.listdir(version)) == 4


@pytest.mark.slow(cases=["False"])
@pytest.mark.parametrize("in_root", [False, True])
def test_the_trainers_node_evicts_checkpoints_that_the_trainer_deleted(fleet: LocalFleet, in_root: bool) -> None:
    """Uses one remote copy. With two, the local copy stays reserved for minutes for the peer that evicts its own."""
    root, name = fleet.nodes["a"].root, f"rotating-{in_root}"
    run, kept = Run(name, wait=1, required=True, kind="steps"), root / "checkpoints" / name
    for step in range(1, 6):
        folder = (root / "output" if in_root else Path()) / f"step-{step}"
        saved = run.after_save(write_folder(folder, {"weights": f"{name} {step}".encode()}))
        assert saved is not None
        assert saved.copies >= 2
        shutil.rmtree(folder)
    newest = ["step-3", "step-4", "step-5"]
    fleet.until(lambda: sorted(path.name for path in kept.glob("*")) == newest, "older ones go", GENEROUS_SECONDS)
    assert spore.read(f"steps/checkpoints/{name}/step-1/weights") == f"{name} 1".encode()


def test_a_failed_save_is_logged_and_raises_only_if_required(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    path, failed = write_folder(tmp_path / "step-1", {"weights": b"1"}), Future[None]()
    with pytest.raises(spore.NoAgent):
        Run("run", directory=tmp_path).check()
    with pytest.raises(spore.NoAgent):
        Run("run", required=True, directory=tmp_path).after_save(path)
    assert Run("run", directory=tmp_path).after_save(path) is None
    assert [(each.levelno, "step-1 is not safe" in each.message) for each in caplog.records] == [(logging.ERROR, True)]
    failed.set_exception(OSError("no room"))
    with pytest.raises(spore.SporeError, match="was not saved: no room"):
        Run("run", directory=tmp_path).after_async_save(failed, path).result()
    with pytest.raises(spore.Refused, match="not a valid run name"):
        Run("../run")


@pytest.mark.slow
def test_resume_falls_back_right_after_the_only_holder_of_a_later_checkpoint_dies(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with running() as fleet:
        a, b = fleet.nodes["a"].folder, fleet.nodes["b"].folder
        Run("run", wait=2, required=True, directory=a).after_save(write_folder(tmp_path / "step-1", {"w": b"1"}))
        fleet.ask("a", "limit", rate="0.01")
        Run("run", required=True, directory=a).after_save(write_folder(tmp_path / "step-2", {"w": os.urandom(8 << 20)}))
        fleet.until(lambda: all(fleet.where(node, "checkpoint/checkpoints/run/step-2") for node in "bc"), "it is known")
        getting = fleet.command("c", "get", "--newest", "checkpoint/checkpoints/run/*", "-o", str(tmp_path / "got"))
        fleet.kill("a")
        with subprocess.Popen(getting) as command:
            run = Run("run", wait=2, timeout=None, directory=b)
            assert Path(run.resume(tmp_path / "cache") or "").name == "step-1"
        assert (command.returncode, (tmp_path / "got/w").read_bytes()) == (0, b"1")

        third = write_folder(tmp_path / "step-3", {"w": b"3"})
        assert "c" in {holder.node for holder in spore.where(run.after_save(third) or "", directory=b).holders}
        assert "step-3 is not safe, but training continues" in caplog.text
        with pytest.raises(spore.TimedOut, match="1 of 2 receipts"):
            Run("run", wait=2, timeout=1.5, required=True, directory=b).after_save(third)


@pytest.mark.main
def test_a_run_waits_once_and_also_for_copies_beyond_min_copies(
    fleet: LocalFleet, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """The whole timeout must go to one wait: a wait first checks the checkpoint, which may take over half of it."""
    timeouts, wait = [], runs.wait_or_give_up

    def noted(saved: spore.Saved, copies: int, timeout: float, **more: Any) -> int:
        timeouts.append(timeout)
        return wait(saved, copies, timeout=GENEROUS_SECONDS, **more)

    monkeypatch.setattr(runs, "wait_or_give_up", noted)
    Run("once", wait=2, kind="everywhere").after_save(write_folder(Path("step-1"), {"w": b"once"}))
    assert (timeouts, "is not safe" in caplog.text) == ([600.0], False)


def test_a_wait_without_progress_logs_its_reason(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(runs, "STALL_SECONDS", 0)
    with running(only=("a",)) as fleet:
        run = Run("run", wait=1, timeout=2, required=True, directory=fleet.nodes["a"].folder)
        with pytest.raises(spore.TimedOut):
            run.after_save(write_folder(tmp_path / "step-1", {"w": b"1"}))
    assert "still waiting for checkpoint/checkpoints/run/step-1: no other node has confirmed a copy" in caplog.text


def test_an_isolated_node_does_not_report_that_a_run_has_no_checkpoint(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(runs, "CONTACT_SECONDS", 0)
    with running(only=("a",)) as fleet, pytest.raises(spore.TimedOut, match="cannot tell whether run has"):
        Run("run", directory=fleet.nodes["a"].folder).resume(tmp_path)


def member_of(*moments: tuple[int, bool, int]) -> Iterator[Any]:
    """Yield successive statuses of a long-running agent from tuples of (nodes alive, catching up, artifacts)."""
    for alive, behind, artifacts in moments:
        facts = {"uptime_seconds": 900, "catching_up": behind, "artifacts": artifacts, "bytes": artifacts}
        yield SimpleNamespace(nodes_alive=alive, facts=facts)


@pytest.mark.parametrize(
    "moments",
    [
        [(1, False, 0), (3, False, 0), (3, False, 9), (3, False, 9)],
        [(3, True, 0), (3, True, 0), (3, True, 5), (3, False, 9), (3, False, 9)],
    ],
    ids=["its network came late", "its backlog is slow"],
)
def test_resume_waits_until_the_agent_has_caught_up(
    moments: list[tuple[int, bool, int]], monkeypatch: pytest.MonkeyPatch
) -> None:
    statuses = member_of(*moments)
    monkeypatch.setattr(runs, "SETTLE_SECONDS", 0)
    monkeypatch.setattr(runs, "ask", lambda *_: [{"state": "down"}])
    monkeypatch.setattr(api, "status", lambda **_: next(statuses))
    monkeypatch.setattr(api, "newest", lambda *_, **__: None)
    assert Run("run").resume() is None
    assert list(statuses) == []


def test_resume_warns_if_a_later_checkpoint_is_unavailable(
    fleet: LocalFleet, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(runs, "SETTLE_SECONDS", 0)
    run = Run("passed", required=True)
    for step in (1, 2):
        weights = write_folder(Path(f"step-{step}"), {"weights": b"%d" % step}) / "weights"
        os.utime(weights, (1_750_000_000 + step,) * 2)
        run.after_save(weights.parent)
    assert Path(run.resume(tmp_path) or "").name == "step-2"
    assert not caplog.records
    monkeypatch.setattr(api, "newest", lambda *_, **__: spore.ls("checkpoint/checkpoints/passed/step-1")[0])
    assert Path(run.resume(tmp_path) or "").name == "step-1"
    assert "passed/step-2 is later" in caplog.text


def test_a_kind_in_which_resume_would_find_nothing_is_refused(fleet: LocalFleet) -> None:
    with pytest.raises(spore.Refused, match="namespace is cluster"):
        Run("apart", kind="game", required=True).after_save(write_folder(Path("step-1"), {"weights": b"1"}))


def version(number: int, run: str, delta: bool) -> str:
    index = {"metadata": {"delta_encoding": "xor"} if delta else {"total_size": 1}}
    files = {"model.safetensors.index.json": json.dumps(index).encode(), "run": run.encode()}
    return str(write_folder(Path(f"trainer/weight_v{number:06d}"), files))


@pytest.mark.main
def test_an_engine_gets_the_versions_that_it_needs_and_never_those_of_another_run(
    fleet: LocalFleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    def read(number: int) -> dict[int, str]:
        with monkeypatch.context() as engine:
            engine.setenv("SPORE_DIR", str(fleet.nodes["b"].folder))
            slime.pre_read("engine", number)
        return {int(path.parent.name[-6:]): path.read_text() for path in Path("engine").glob("*/run")}

    monkeypatch.delenv("SPORE_WEIGHTS", raising=False)
    with pytest.raises(spore.Refused, match="SPORE_WEIGHTS to KIND/RUN"):
        read(1)
    monkeypatch.setenv("SPORE_WEIGHTS", "weights/first")
    slime.post_write(None, "trainer", [])
    for number, delta in enumerate([True, False, True, True, False], 1):
        slime.post_write(None, version(number, "first", delta), [])
    assert read(3) == dict.fromkeys([2, 3], "first")
    assert read(4) == read(4) == dict.fromkeys([2, 3, 4], "first")
    assert read(5) == dict.fromkeys([4, 5], "first")
    with pytest.raises(spore.Refused, match=r"does not understand this call: .* is not named like weight_v"):
        slime.post_write(None, str(write_folder(Path("version-6"), {"weights": b"6"})), [])
    with pytest.raises(spore.Refused, match="does not understand this call: it got a SimpleNamespace"):
        slime.pre_read(SimpleNamespace(), 6)
    with pytest.raises(spore.Refused, match="'6' is not a version number"):
        slime.pre_read("engine", "6")
    with pytest.raises(spore.Refused, match="from an earlier run"):
        slime.post_write(None, version(1, "second", True), [])
    monkeypatch.setenv("SPORE_WEIGHTS", "weights/second")
    for number in range(1, 5):
        slime.post_write(None, version(number, "second", True), [])
    assert read(4) == {**dict.fromkeys([1, 2, 3, 4], "second"), 5: "first"}


def test_vllm_workers_get_a_patch_only_after_it_reaches_their_node(fleet: LocalFleet) -> None:
    class Workers:
        def start_weight_update(self) -> str:
            return "started"

        def update_weights(self, update_info: dict[str, Any]) -> tuple[bytes, int]:
            path = Path(update_info["patch_path"])
            assert path.is_relative_to(fleet.nodes["c"].root)
            return path.read_bytes(), path.stat().st_mode & 0o777

    client = SporeClient(Workers(), nodes=["c"], root=str(fleet.nodes["c"].root))
    assert client.start_weight_update() == "started"
    for content in (os.urandom(100), os.urandom(3 << 20)):
        patch = Path(f"patch-{len(content)}.safetensors").absolute()
        patch.touch(0o600)
        patch.write_bytes(content)
        assert client.update_weights({"patch_path": str(patch)}) == (content, 0o644)
    assert spore.ls("weights/patches/*") == []
    with pytest.raises(spore.Refused, match="does not understand this update: it has no patch_path"):
        client.update_weights({"names": ["w"], "shapes": [[2]]})
