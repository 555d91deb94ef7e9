"""The nodes of a shared root race for each file, so a renamed export can be ingested or published by both."""

import os

import pytest

from tests.support.clusters.agents import GENEROUS_SECONDS, running

pytestmark = pytest.mark.processes
EXPORTS = 4  # by each side, so that both nodes are likely to win some races


@pytest.mark.main
def test_every_trainer_finds_each_renamed_export_once(tmp_path):
    shared = {"role": "training", "root": str(tmp_path)}
    hosts = {"a": shared, "b": shared, "c": {"role": "training"}}
    kinds = {"kinds": {"npz": {"roles": ["training"]}}}
    with running(hosts, kinds, min_copies=1, nfs_sharing_groups=[["a", "b"]]) as fleet:
        roots = [tmp_path, fleet.nodes["c"].root]
        expected = set()
        for number in range(2 * EXPORTS):
            exporter, other = roots[number % 2], roots[1 - number % 2]
            temporary, final = f"training/tmp{number}.npz", f"training/set{number}.npz"
            (exporter / "training").mkdir(exist_ok=True)
            (exporter / temporary).write_bytes(os.urandom(50_000))
            fleet.until((other / temporary).exists, "the temporary name arrives", GENEROUS_SECONDS)
            (exporter / temporary).rename(exporter / final)
            expected |= {root / final for root in roots}

        def differences():
            return expected ^ {path for root in roots for path in root.rglob("*.npz")}

        try:
            fleet.until(lambda: not differences(), "only the final names are left", GENEROUS_SECONDS)
        finally:
            assert not differences()
