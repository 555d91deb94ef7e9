"""The history of a run that only a bucket has: protections, holds and rollbacks, each from another machine."""

import json
import os
import re
import shlex
import signal
import subprocess
import threading
from pathlib import Path

import pytest

from tests.support.clusters.agents import running
from tests.support.clusters.backups import adopted, keys_of
from tests.support.clusters.bucket_runs import Run
from tests.support.clusters.rented import SECONDS_MAX, SPORE, Machine
from tests.support.paths import ROOT
from tests.support.servers.buckets import Store, served_fixture, store_fixture  # noqa: F401 - fixtures

pytestmark = pytest.mark.system


def kept_documents(store: Store, url: str) -> int:
    """Count the snapshots that have no marker."""
    return sum(-1 if key.endswith(".removed") else 1 for key in keys_of(store, url) if "/snapshots/" in key)


@pytest.mark.slow
def test_a_checkpoint_survives_a_restart_from_zero_and_the_run_goes_back_to_it(store: Store, tmp_path: Path) -> None:
    url = f"{store.new_bucket()}/runs"
    with Machine(tmp_path / "1", store.env) as machine:
        first = Run(machine, url)
        first.start()
        first.save(800)
        first.end()
    with Machine(tmp_path / "2", store.env) as two, Machine(tmp_path / "3", store.env) as three:
        second, third = Run(two, url), Run(three, url)
        assert second.start() == "step-800.pt"
        assert "was last written in" not in two.said()  # only the home directory differs
        second.save(*range(1, 9))
        kept = kept_documents(store, url)
        second.save(*range(9, 14), 900)
        words = shlex.split(two.heard(r"use: (spore restore .*)\n")[1])
        good = words[words.index("--rollback") + 1]
        assert "is live on" in third.restore("--rollback", good, code=1)
        second.end()
        assert kept_documents(store, url) <= kept + 3  # a few snapshots await the next upload's pruning

        assert third.start() == "step-900.pt"
        third.save(901, 902, 903, 904)
        third.end()
        third.restore(tmp_path / "good", "--snapshot", good)
        assert [path.name for path in (tmp_path / "good").iterdir()] == ["step-800.pt"]
        third.restore(three.outputs, "--rollback", good)
        assert [path.name for path in three.outputs.glob("*.pt")] == ["step-800.pt"]
        for run in (third, second):  # both have later checkpoints on their disks
            assert run.start() == "step-800.pt"
            run.end()
            assert [path.name for path in run.machine.outputs.glob("*.pt")] == ["step-800.pt"]
        assert not list((three.data / "runs").glob(".*"))


@pytest.mark.slow
def test_another_machine_holds_a_snapshot_of_a_live_run(store: Store, tmp_path: Path) -> None:
    url = f"{store.new_bucket()}/runs"
    with Machine(tmp_path / "gpu", store.env) as gpu, Machine(tmp_path / "laptop", store.env) as laptop:
        writer, reader = Run(gpu, url), Run(laptop, url)
        assert "has no snapshot of solo" in reader.restore("--list", code=1)
        writer.start()
        writer.save(1, 2)
        held = json.loads(reader.restore("--hold", "paper", "--json"))["snapshot"]
        writer.save(*range(3, 10))
        (row,) = (row for row in reader.listed() if row["snapshot"] == held)
        assert (row["checkpoint"], bool(re.search("paper", row["kept"]))) == ("step-2.pt", True)

        with running({"x": {}, "y": {}}, env=store.env, min_copies=1) as fleet, pytest.MonkeyPatch.context() as patch:
            for name, value in store.env.items():
                patch.setenv(name, value)
            adopted(fleet, "x", url)
            assert any("paper" in row["kept"] for row in fleet.ask("x", "snapshots", name="solo"))

        reader.restore("--release", "paper")
        writer.save(10, 11, 12)
        writer.end()
        assert held not in [row["snapshot"] for row in reader.listed()]


@pytest.mark.slow
def test_another_machine_sees_a_run_and_its_output_and_restores_one_file(store: Store, tmp_path: Path) -> None:
    url, weights = f"{store.new_bucket()}/runs", os.urandom(9 << 20)
    with Machine(tmp_path / "1", store.env) as one, Machine(tmp_path / "2", store.env) as two:
        writer, reader = Run(one, url), Run(two, url)
        assert reader.spore("runs", "--json").strip() == "[]"
        writer.start()
        (one.outputs / "weights.dat").write_bytes(weights)
        writer.save(7)
        (row,) = json.loads(reader.spore("runs", "--json"))
        assert (row["name"], row["state"], row["durable_step"], row["why"]) == ("solo", "running", 7, "")
        command = [*SPORE, "logs", "solo", "--follow", "--to", url]
        with subprocess.Popen(command, env=two.env, cwd=ROOT, stdout=subprocess.PIPE, text=True) as follower:
            deadline = threading.Timer(SECONDS_MAX, follower.send_signal, [signal.SIGINT])
            deadline.start()
            assert follower.stdout is not None
            assert "saved 7\n" in iter(follower.stdout.readline, "")
            writer.save(8)
            assert follower.stdout.readline() == "saved 8\n"
            follower.terminate()
            deadline.cancel()
        assert not list((two.data / "runs").glob(".*"))
        writer.end()
        assert "failed (exit 3)" in reader.spore("runs", "solo")
        assert "saved 7\nsaved 8\n" in reader.spore("logs", "solo")
        assert "has no run other" in reader.spore("logs", "other", code=1)
        reader.restore(tmp_path / "back", "--only", "*.dat")
        assert [path.read_bytes() == weights for path in (tmp_path / "back").iterdir()] == [True]
