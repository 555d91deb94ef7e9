"""Changes the configuration and adds machines in clusters of real agents, with the commands that a user types."""

import json
import shlex
import signal
from pathlib import Path

import pytest

from node.agent.enrollment.installed_config import read_installed
from node.cli.demo.local_fleet import LocalFleet, Node, free_ports
from node.cli.views.summary import health_lines
from node.config import HOSTS_FILE_NAME, load_fleet
from node.peers.pki.identity import Identity, init_identity
from node.peers.pki.signed import seal, unseal
from protocol.gossip.documents import CONFIGS, TOKENS
from tests.support.clusters.agents import GENEROUS_SECONDS, logged, running, signalled, started
from tests.support.components.command_line import spore

pytestmark = pytest.mark.system

HOSTS = {"a": {}, "b": {"issuer": True}, "nat": {"address": None}, "spot": {"ephemeral": True}}


def on(fleet: LocalFleet, node: str, line: str, code: int = 0) -> str:
    result = spore(*shlex.split(line), "--dir", fleet.folder / node)
    assert result.exit_code == code, result.output
    return result.output


def file_of(fleet: LocalFleet, node: str) -> Path:
    return fleet.folder / node / HOSTS_FILE_NAME


def alarms(fleet: LocalFleet, node: str) -> str:
    return " ".join(fleet.ask(node, "status")["config"]["alarms"])


def agree(fleet: LocalFleet) -> None:
    names = [name for name, node in fleet.nodes.items() if node.running]

    def equal() -> bool:
        facts = [fleet.ask(name, "status")["config"] for name in names]
        return len({each["id"] for each in facts}) == 1 and not any(each["differing"] for each in facts)

    fleet.until(equal, "all nodes have one configuration", GENEROUS_SECONDS)
    assert len({file_of(fleet, name).read_text() for name in names}) == 1


@pytest.mark.ci
def test_a_change_reaches_every_node_and_can_be_undone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with running(HOSTS, only=("a", "nat", "spot"), env={"SPORE_SYNC_BANDWIDTH_MBPS": "7"}) as fleet:
        original = file_of(fleet, "a").read_text()
        assert "no configuration has been published" in on(fleet, "a", "config history")
        for node in ("nat", "spot"):
            assert "run this on a, b" in on(fleet, node, "config set min_copies 1", code=2)
        assert "min_copies" in on(fleet, "a", "config set min_copies many", code=2)
        assert "which is running" in on(fleet, "a", "config unset hosts.nat", code=2)
        assert "cannot be renamed" in on(fleet, "a", "config set cluster other", code=2)
        assert file_of(fleet, "a").read_text() == original
        assert "[not_found]" in on(fleet, "nat", "config get hosts.a.region", code=1)

        said = on(fleet, "a", "config set bandwidth_limit '9 MB/s' --wait 90")
        assert on(fleet, "nat", "config get bandwidth_limit").strip() == "9 MB/s"
        assert "configuration 2 is in force on 3 of 4 nodes\ndown, and will receive it on return: b" in said
        assert fleet.ask("nat", "limit")[0]["bytes_per_second"] == 7_000_000  # the environment still overrides it
        started(fleet, "b")
        agree(fleet)
        assert '+    "bandwidth_limit": "9 MB/s",' in on(fleet, "nat", "config diff 2")
        assert "nothing was changed" in on(fleet, "a", "config apply")

        # A file that is replaced by hand, as Ansible does it, stays in force and is an alarm.
        by_hand = fleet.hosts_file(max_relays=1)
        file_of(fleet, "nat").write_text(by_hand)
        signalled(fleet, "nat", signal.SIGHUP)
        fleet.until(lambda: "differs on nat" in alarms(fleet, "a"), "a raises the alarm", GENEROUS_SECONDS)
        assert "differs on nat" in on(fleet, "a", "status")
        assert "differs on nat" in " ".join(health_lines(fleet.folder / "a"))
        assert '+    "max_relays": 1' in on(fleet, "nat", "config diff")
        assert "4 of 4 nodes" in on(fleet, "a", "config apply --wait 90")
        assert Path(f"{file_of(fleet, 'nat')}.local").read_text() == by_hand

        monkeypatch.setenv("VISUAL", "sed -i s/9.MB/nonsense/")
        kept = on(fleet, "a", "config edit", code=2).split("your edit is kept in ")[1].split(":")[0]
        Path(kept).write_bytes(b"\xef\xbb\xbf" + Path(kept).read_bytes().replace(b"nonsense", b"8 MB"))
        assert "8 MB/s" in on(fleet, "a", f"config diff {kept}")
        on(fleet, "a", f"config apply {kept} --wait 90")
        Path(kept).unlink()
        monkeypatch.setenv("VISUAL", "sed -i s/8.MB/6\\ MB/")
        on(fleet, "a", "config edit --wait 90")
        on(fleet, "a", "config rollback --wait 90")
        assert "8 MB/s" in on(fleet, "spot", "config show")
        on(fleet, "a", "config rollback 1 --wait 90")
        assert file_of(fleet, "nat").read_text() == original
        assert [row["version"] for row in json.loads(on(fleet, "b", "config history --json"))] == [*range(7, 0, -1)]


def test_a_token_adds_a_machine_at_any_issuer_and_a_fork_resolves(monkeypatch: pytest.MonkeyPatch) -> None:
    with running({"a": {}, "b": {"issuer": True}}) as fleet:
        on(fleet, "a", "issuer b")
        invitation = spore("invite", "--node", "d", "--uses", "2", "--dir", fleet.folder / "a").stdout.split()
        assert invitation[:2] + invitation[3:] == ["spore", "join", "--node", "d", "--start"]
        token, unused = invitation[2], fleet.ask("a", "invite")
        fleet.until(lambda: len(fleet.ask("b", "tokens")) == 2, "b knows the tokens", GENEROUS_SECONDS)
        on(fleet, "b", f"token revoke {unused['token']}")
        fleet.until(lambda: "revoked" in on(fleet, "a", "token list"), "a knows of it", GENEROUS_SECONDS)
        assert "token was revoked" in on(fleet, "e", f"join {unused['token']} --node e", code=1)
        words = ("invite", "--guest", "--write", "run7/*", "--quota", "2GB", "--json", "--dir", fleet.folder / "b")
        guest = json.loads(fleet.until(lambda: spore(*words).stdout, "b knows that a enforces scopes"))
        assert (guest["ephemeral"], guest["guest"]["quota_bytes"]) == (True, 2 * 10**9)
        on(fleet, "g", f"join {guest['token']} --node g")
        assert Identity.load(fleet.folder / "g", now=0).facts.scope.token_id == guest["id"]

        fleet.kill("a")
        port, other_port = free_ports(2)
        monkeypatch.setenv("SPORE_LISTEN", f"127.0.0.1:{port}")
        assert "its uploads are limited to 125 MB/s\n" in on(fleet, "d", f"join {token} --node d --limit '1 Gbit/s'")
        assert load_fleet(file_of(fleet, "b")).egress_bytes_per_second("d") == 125_000_000
        monkeypatch.setenv("SPORE_LISTEN", f"127.0.0.1:{other_port}")
        assert "only dials out" not in on(fleet, "e", f"join {token} --node e --address none")
        hosts = load_fleet(file_of(fleet, "e")).hosts
        assert (hosts["d"].address, hosts["e"].address) == (f"127.0.0.1:{port}", None)
        assert not Identity.load(fleet.folder / "d", now=0).facts.ephemeral
        assert "no uses left" in on(fleet, "f", f"join {token} --node f", code=1)
        on(fleet, "b", "config set max_relays 1 --wait 0")

        # a has missed all this, and makes the longer branch.
        fleet.kill("b")
        fleet.start("a")
        for count in range(10, 15):
            on(fleet, "a", f"config set max_relays {count} --wait 0")
        fleet.nodes["d"] = Node("d", fleet.folder / "d", port)
        started(fleet, "b", "d")
        logged(fleet, "b", "config_lost", "set max_relays 1)")
        fleet.until(lambda: {"d", "e"} <= set(load_fleet(file_of(fleet, "a")).hosts), "b adds its joiners again")
        agree(fleet)
        assert load_fleet(file_of(fleet, "d")).routing.max_relays == 14
        assert "lost to a concurrent change on a" in alarms(fleet, "b")
        on(fleet, "b", "config apply --wait 90")
        assert "lost" not in alarms(fleet, "b")
        agree(fleet)  # the settings are unchanged, so `--wait` did not wait, and a's next change could fork again
        fleet.until(lambda: ["d", "e"] in [row["nodes"] for row in fleet.ask("a", "tokens")], "a counts the uses")

        on(fleet, "a", "config rollback 1 --wait 90")
        assert sorted(load_fleet(file_of(fleet, "d")).hosts) == ["a", "b", "d", "e"]
        assert "config unset" not in on(fleet, "a", "remove e")
        agree(fleet)
        assert read_installed(fleet.folder / "d").note == "e was removed"


def test_a_document_is_valid_only_with_the_signature_of_this_ca_for_this_purpose(tmp_path: Path) -> None:
    ours, theirs = (init_identity(tmp_path / name, "fleet", "a", now=1e9) for name in ("ours", "theirs"))
    document = seal(ours, CONFIGS, {"number": 1})
    assert unseal(ours, CONFIGS, document) == {"number": 1}
    assert unseal(ours, TOKENS, document) is None
    altered = f"{seal(theirs, CONFIGS, {'number': 2}).partition('.')[0]}.{document.partition('.')[2]}"
    (theirs.folder / "ca.key").write_bytes(ours.key_path.read_bytes())  # a member's key is not the CA's
    for invalid in (altered, seal(theirs, CONFIGS, {"number": 1}), document[:-8], "", "é.é"):
        assert unseal(ours, CONFIGS, invalid) is None
