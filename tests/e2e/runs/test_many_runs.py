"""Listings on a cluster with more ended runs than an agent describes afresh."""

import pytest

from tests.benchmarks.bench_many_runs import HOSTS, train
from tests.support.clusters.agents import running
from tests.support.clusters.many_runs import HOUR_MS, multiply

pytestmark = pytest.mark.system


@pytest.mark.main
def test_old_runs_are_listed_and_restored_and_a_new_run_need_not_list_them(tmp_path):
    with running(HOSTS) as fleet:

        def names(request, **arguments):
            return [row["name"] for row in fleet.ask("gpu", request, **arguments) if row["durable"]]

        train(fleet, "trial")
        (tmp_path / "notes").write_text("text")
        fleet.ask("home", "watch", path=str(tmp_path), name="notes")
        fleet.until(lambda: "notes" in names("watches"), "the plain watch is durable")
        fleet.ask("home", "unwatch", name="notes")
        fleet.terminate("gpu")
        fleet.kill("home")
        multiply(fleet, "trial", range(1, 40), 24 * HOUR_MS)
        fleet.start()
        runs = sorted(["trial", *(f"trial-{number}" for number in range(1, 40))])
        fleet.until(lambda: fleet.meshed() and names("runs") == runs, "all runs are durable")

        fleet.until(lambda: names("watches") == ["notes", *runs], "all watches are durable")
        assert names("watches", only="running") == []
        assert names("watches", only="plain") == ["notes"]
        assert names("watches", only="watch/trial-1") == ["trial-1"]
        assert names("watches", only=str((fleet.folder / "trial").resolve())) == ["trial"]

        fleet.spore("gpu", "restore", "trial-7", str(tmp_path / "restored"))
        assert (tmp_path / "restored/step-1.pt").read_bytes() == (fleet.folder / "trial/step-1.pt").read_bytes()
        fleet.spore("gpu", "rm", "watch/trial-7", "--yes")
        assert "trial-7" not in names("runs")
