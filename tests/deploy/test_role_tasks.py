"""Tasks of the Ansible role on a host whose agent is stopped, and whose prefix is a symlink."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.paths import ROOT

pytestmark = pytest.mark.system

ROLE = ROOT / "deploy/ansible/roles/spore_agent"


@pytest.fixture
def prefix(tmp_path: Path) -> Path:
    for release in "123":
        (tmp_path / "volume/releases" / release).mkdir(parents=True)
    prefix = tmp_path / "prefix"
    prefix.symlink_to("volume")
    (prefix / "previous").symlink_to("releases/2")
    (prefix / "current").symlink_to("releases/3")
    (prefix / "current/bin").symlink_to(Path(sys.executable).parent)
    (prefix / "spore-spot.sh").write_text("#!/bin/sh\n")
    (prefix / "spore-spot.sh").chmod(0o755)
    return prefix


def play(prefix: Path, tasks: str, **variables: object) -> subprocess.CompletedProcess[str]:
    variables.setdefault("spore_agent_account", {"launcher": []})
    variables |= {
        "spore_node": "delta",
        "ansible_python_interpreter": sys.executable,
        "ansible_remote_tmp": str(prefix / "remote"),
        "ansible_become": False,
        "spore_agent_prefix": str(prefix),
        "spore_agent_dir": str(prefix / "node"),
        "spore_agent_found": {"systemd": False},
    }
    task = {"include_role": {"name": str(ROLE), "tasks_from": tasks}, "vars": variables}
    book = [{"hosts": "all", "connection": "local", "gather_facts": False, "tasks": [task]}]
    (prefix / "play.yml").write_text(json.dumps(book))
    command = [Path(sys.executable).with_name("ansible-playbook"), "-i", "delta,", "play.yml"]
    return subprocess.run(command, cwd=prefix, input="", capture_output=True, text=True, check=False)


@pytest.mark.root
def test_a_stopped_agent_is_started_and_does_not_count_as_drained_if_that_fails(prefix: Path) -> None:
    done = play(prefix, "drain", spore_agent_account={"launcher": ["sh", "-c", 'echo "cannot $1"; exit 1']})
    assert done.returncode != 0
    assert "cannot start" in done.stdout


def test_a_failed_drain_is_undone_and_names_the_variable(prefix: Path) -> None:
    (prefix / "current/bin").unlink()
    (prefix / "current/bin").mkdir()
    spore = prefix / "current/bin/spore"
    spore.write_text('#!/bin/sh\necho "$1 $2" >> "$0.calls"\ncase $2 in --deadline*) echo too few >&2; exit 1; esac\n')
    spore.chmod(0o755)
    done = play(prefix, "drain")
    assert done.returncode != 0
    assert spore.with_suffix(".calls").read_text().splitlines()[-1] == "drain --undo"
    assert "delta: too few (the playbook has undone the drain; " in done.stdout
    assert "-e spore_agent_copies_left=K" in done.stdout


@pytest.mark.parametrize(("version", "refused"), [("0.8.0", True), ("0.9.0", False), ("0.10.0", False), (None, False)])
def test_a_release_from_before_0_9_0_is_refused(prefix: Path, version: str | None, refused: bool) -> None:
    """Without a version, the host has no release yet."""
    if version:
        spore = prefix / "previous/bin/spore"
        spore.parent.mkdir()
        spore.write_text(f"#!/bin/sh\necho spore, version {version}\n")
        spore.chmod(0o755)
    done = play(prefix, "check_release", spore_agent_checked_release="previous")
    assert (done.returncode != 0) == refused, done.stdout
    assert ("Go through 0.9.0" in done.stdout) == refused


@pytest.mark.soak
def test_an_upgrade_needs_no_running_agent(prefix: Path) -> None:
    done = play(prefix, "drain", spore_agent_may_be_down=True)
    assert done.returncode == 0, done.stdout


@pytest.mark.soak
def test_pruning_keeps_the_releases_in_use(prefix: Path) -> None:
    done = play(prefix, "prune")
    assert sorted(each.name for each in prefix.glob("releases/*")) == ["2", "3"], done.stdout


@pytest.mark.soak
@pytest.mark.parametrize(("target", "previous"), [("3", "2"), ("1", "3")])
def test_a_switch_keeps_another_release_for_a_rollback(prefix: Path, target: str, previous: str) -> None:
    done = play(prefix, "switch", spore_agent_target=target)
    assert done.returncode == 0, done.stdout
    assert (prefix / "previous").readlink().name == previous
