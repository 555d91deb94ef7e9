"""Tokens, revocations and `spore config` in a fleet that partly runs the last release."""

from pathlib import Path

import pytest

from node.cli.demo.local_fleet import LocalFleet
from node.config import HOSTS_FILE_NAME, load_fleet
from tests.support.clusters import released
from tests.support.clusters.agents import ROUTING, logged, started
from tests.support.components.command_line import spore

pytestmark = [pytest.mark.system, pytest.mark.release("upgrades")]


def test_each_version_accepts_the_tokens_revocations_and_settings_of_the_other(
    released_code: Path, tmp_path: Path
) -> None:
    with LocalFleet(tmp_path / "fleet", {"a": {}, "old": {"issuer": True}}, ROUTING) as fleet:
        a = fleet.nodes["a"].folder
        earlier = released.released_spore(fleet, released_code, "a", "token", "--ephemeral").strip()
        released.keep_released(fleet, released_code, "old")
        started(fleet)
        assert spore("join", earlier, fleet.folder / "spot", "--node", "spot").exit_code == 0
        later = fleet.ask("a", "token", ttl_seconds=3600, ephemeral=True)["token"]
        released.python(released_code, "-m", "node.cli", "join", later, str(fleet.folder / "pod"), "--node", "pod")

        fleet.ask("a", "revoke", node="pod")
        logged(fleet, "old", "the certificate of pod is revoked")

        assert spore("config", "set", "max_relays", "5", "--wait", "90", "--dir", a).exit_code == 0
        assert load_fleet(fleet.nodes["old"].folder / HOSTS_FILE_NAME).routing.max_relays == 5
