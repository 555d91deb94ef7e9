"""A real guest at its quota."""

import json
import os

import pytest

from node.cli.demo.local_fleet import LocalFleet
from tests.support.clusters.agents import durable, holders, running
from tests.support.clusters.guest_tokens import PAIR, guest_token, join

pytestmark = pytest.mark.processes
SIZE = 6 << 20
NAME = "file/out/weights.bin"


def listed_quotas(fleet: LocalFleet) -> list[int]:
    rows = json.loads(fleet.spore("a", "token", "list", "--json").stdout)
    return [row["guest"]["quota_bytes"] for row in rows if row["guest"]]


@pytest.mark.main
def test_a_refused_file_is_uploaded_once_after_the_quota_is_raised() -> None:
    with running(PAIR) as fleet:
        token = guest_token(fleet, "--write", "out/*", "--quota", "1MiB")
        join(fleet, token, "gpu1")
        (fleet.folder / "weights.bin").write_bytes(os.urandom(SIZE))
        fleet.spore("gpu1", "put", "--kind", "file", "--name", "out/weights.bin", str(fleet.folder / "weights.bin"))
        fleet.until(lambda: "spore token update" in fleet.spore("gpu1", "risk", check=False).stdout, "it is refused")
        assert fleet.spore("a", "token", "update", "zz", "--quota", "8MiB", check=False).returncode == 2
        fleet.spore("a", "token", "update", token, "--quota", "8MiB")
        durable(fleet, "gpu1", NAME)
        assert holders(fleet, "gpu1", NAME) >= {"a", "b"}
        assert fleet.ask("gpu1", "status")["sent_bytes"] < 1.1 * SIZE
        assert listed_quotas(fleet) == [8 << 20]
        fleet.terminate("a")
        assert listed_quotas(fleet) == [8 << 20]
