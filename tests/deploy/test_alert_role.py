"""The Ansible role gives the alert settings to persistent nodes, and does not print them."""

import grp
import json
import os
import pwd
import subprocess
import sys
from pathlib import Path

import pytest

from node.agent.alerts.settings import FILE_NAME, load_settings
from tests.support.paths import ROOT
from tests.support.servers.webhooks import SECRET

pytestmark = pytest.mark.system


def test_only_persistent_nodes_get_the_url(tmp_path: Path) -> None:
    url = f"https://example.com/{SECRET}?a=1&b=2"
    for name in ("kept", "rented"):
        (tmp_path / name).mkdir()
    facts = {
        "ansible_python_interpreter": sys.executable,
        "ansible_remote_tmp": str(tmp_path / "remote"),
        "spore_agent_dir": f"{tmp_path}/{{{{ inventory_hostname }}}}",
        "spore_agent_user": pwd.getpwuid(os.geteuid()).pw_name,
        "spore_agent_group": grp.getgrgid(os.getegid()).gr_name,
        "spore_agent_alerts": {"to": url, "machine_lost_after": "5m", "not_durable_after": 90},
        "spore_ephemeral": "{{ inventory_hostname == 'rented' }}",
    }
    task = {"import_tasks": str(ROOT / "deploy/ansible/roles/spore_agent/tasks/alerts.yml")}
    play = {"hosts": "all", "connection": "local", "gather_facts": False, "vars": facts, "tasks": [task]}
    (tmp_path / "play.yml").write_text(json.dumps([play]))
    command = [Path(sys.executable).with_name("ansible-playbook"), "-v", "--diff", "-i", "kept,rented", "play.yml"]
    done = subprocess.run(command, cwd=tmp_path, input="", capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert SECRET not in done.stdout + done.stderr
    settings = load_settings(tmp_path / "kept")
    thresholds = settings.thresholds
    assert (settings.to, thresholds.machine_lost_ms, thresholds.not_durable_ms) == (url, 300_000, 90_000)
    assert (tmp_path / "kept" / FILE_NAME).stat().st_mode & 0o777 == 0o600
    assert not (tmp_path / "rented" / FILE_NAME).exists()
