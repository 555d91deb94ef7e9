"""The role's publish.py, on a fleet whose only player is a guest with a root of its own."""

import base64
import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from node.base.ipc.errors import EXIT_USAGE
from node.cli.demo.local_fleet import LocalFleet, Node, free_ports
from node.config.editing import with_value
from tests.support.clusters.agents import GENEROUS_SECONDS, running, written
from tests.support.components.command_line import spore
from tests.support.paths import ROOT

pytestmark = pytest.mark.processes
SCRIPT = ROOT / "deploy/ansible/roles/spore_agent/files/publish.py"


@pytest.fixture(scope="module")
def fleet() -> Iterator[LocalFleet]:
    env = {"SPORE_METADATA_URL": f"http://127.0.0.1:{free_ports(1)[0]}"}
    with running({"a": {"role": "training"}}, {}, env=env, min_copies=1) as cluster:
        (cluster.folder / "current").symlink_to(sys.prefix)
        yield cluster


def publish(fleet: LocalFleet, text: str, keep_settings: bool = False) -> dict:
    request = {"prefix": fleet.folder, "dir": fleet.folder / "a", "managed": ["a"], "keep_settings": keep_settings}
    command = [sys.executable, SCRIPT, json.dumps(request, default=str)]
    return json.loads(subprocess.check_output(command, input=base64.b64encode(text.encode())))


def hosts_file(fleet: LocalFleet, node: str = "a") -> str:
    return (fleet.folder / node / "distributed_hosts.yaml").read_text()


def test_only_site_replaces_a_change_made_on_the_cluster_and_says_so(fleet: LocalFleet) -> None:
    inventory = hosts_file(fleet)
    publish(fleet, inventory)
    assert publish(fleet, inventory) == {"changed": False, "warnings": [], "effects": []}
    spore("config", "set", "kinds.game.expire_after", "14d", "--dir", fleet.folder / "a")
    assert not publish(fleet, inventory, keep_settings=True)["changed"]
    assert "expire_after 14d" in publish(fleet, inventory)["warnings"][0]
    assert hosts_file(fleet) == inventory


def playbook_output(fleet: LocalFleet, text: str, *options: str) -> str:
    """Run the role's tasks that publish a hosts file."""
    (fleet.folder / "inventory.yaml").write_text(text)
    variables = {
        "ansible_python_interpreter": sys.executable,
        "ansible_remote_tmp": str(fleet.folder / "remote"),
        "spore_node": "a",
        "spore_issuers": ["a"],
        "spore_hosts_path": str(fleet.folder / "inventory.yaml"),
        "spore_agent_prefix": str(fleet.folder),
        "spore_agent_dir": str(fleet.folder / "a"),
    }
    task = {"include_role": {"name": str(SCRIPT.parents[1]), "tasks_from": "publish"}}
    book = [{"hosts": "all", "connection": "local", "gather_facts": False, "tasks": [task]}]
    (fleet.folder / "play.yml").write_text(json.dumps(book))
    program = Path(sys.executable).with_name("ansible-playbook")
    command = [program, "-i", "a,", "play.yml", "-e", json.dumps(variables), *options]
    return subprocess.check_output(command, cwd=fleet.folder, input="", text=True)


def test_the_playbook_counts_stranded_files_also_in_check_mode(fleet: LocalFleet) -> None:
    written(fleet, "a", "training/set.npz", b"rows")
    fleet.until(lambda: fleet.where("a", "npz/training/set.npz"), "the file is stored", GENEROUS_SECONDS)
    before = hosts_file(fleet)
    narrowed = with_value(before, ("kinds", "npz", "paths"), "[training/new/*.npz]")
    warning = "WARNING: kind npz: its paths or names change, which strands 1 existing file"
    assert warning in playbook_output(fleet, narrowed, "--check")
    assert hosts_file(fleet) == before
    assert warning in playbook_output(fleet, narrowed)
    assert hosts_file(fleet) == narrowed
    assert publish(fleet, before)["effects"] == []


def test_a_guest_gets_the_file_and_keeps_its_root(fleet: LocalFleet, tmp_path: Path) -> None:
    token = spore("token", "--guest", "--role", "selfplay", "--dir", fleet.folder / "a").stdout.strip()
    root = tmp_path / "our project"
    options = (fleet.folder / "spot", "--node", "spot", "--root")
    assert spore("join", "mistyped", *options, tmp_path / "mistyped").exit_code != 0
    assert spore("join", token, *options, fleet.folder).exit_code == EXIT_USAGE  # it contains the data directory
    assert f"its root is {root}" in spore("join", token, *options, root).stdout
    fleet.nodes["spot"] = Node("spot", fleet.folder / "spot", free_ports(1)[0])
    fleet.start("spot")

    inventory = with_value(hosts_file(fleet), ("kinds", "model", "versions"), "5")
    assert publish(fleet, inventory)["changed"]
    fleet.until(lambda: hosts_file(fleet, "spot") == inventory, "the guest has the file", GENEROUS_SECONDS)
    fleet.kill("spot")
    assert spore("join", token, *options, root).exit_code == 0
    assert spore("join", token, *options, tmp_path / "another").exit_code == EXIT_USAGE
    fleet.start("spot")
    written(fleet, "a", "models/best.pth", b"weights")
    fleet.until((root / "models/best.pth").exists, "the model arrives", GENEROUS_SECONDS)
    fleet.kill("spot")
