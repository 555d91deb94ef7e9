"""Tests that `site.yml` distributes no hosts file while any host runs a release that would reject it."""

import json
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from tests.support.paths import ROOT

pytestmark = pytest.mark.system

ANSIBLE = ROOT / "deploy/ansible"
REFUSE_FOLDERS = '! grep -q folders "$2" || exit 2'  # `spore check FILE` of a release that lacks this setting


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "taken"), [({"paths": ["runs/**"]}, True), ({"folders": ["runs/*/"]}, False)])
def test_a_new_setting_is_not_distributed_until_every_host_is_upgraded(tmp_path: Path, kind: dict, taken: bool) -> None:
    hosts = {"cluster": "x", "hosts": {"a": {"address": "127.0.0.1"}}, "kinds": {"run": kind}}
    (tmp_path / "my hosts.yaml").write_text(json.dumps(hosts))
    for name, guard in (("old", REFUSE_FOLDERS), ("new", "")):
        program = tmp_path / name / "current/bin/spore"
        program.parent.mkdir(parents=True)
        program.write_text(f'#!/bin/sh\n{guard}\ncd "{ROOT}" && exec "{sys.executable}" -m node.cli "$@"\n')
        program.chmod(0o755)
    steps = (ANSIBLE / "roles/spore_agent/tasks/main.yml").read_text()
    assert steps.index("understood.yml") < steps.index("install.yml") < steps.index("start.yml")
    check = {"import_role": {"name": "spore_agent", "tasks_from": "understood"}}
    facts = {
        "ansible_python_interpreter": sys.executable,
        "spore_agent_prefix": f"{tmp_path}/{{{{ inventory_hostname }}}}",
        "spore_agent_found": {"in_use": ["one"]},
        "spore_hosts_path": str(tmp_path / "my hosts.yaml"),
    }
    play = {"hosts": "all", "connection": "local", "gather_facts": False, "vars": facts}
    plays = [play | {"tasks": [task]} for task in (check, {"debug": {"msg": "handed out"}})]
    (tmp_path / "play.yml").write_text(yaml.safe_dump(plays))
    (tmp_path / "roles").symlink_to(ANSIBLE / "roles")
    command = [Path(sys.executable).with_name("ansible-playbook"), "-i", "old,new", "play.yml"]
    done = subprocess.run(command, cwd=tmp_path, input="", capture_output=True, text=True, check=False)
    assert (done.returncode == 0, done.stdout.count("handed out")) == (taken, 2 * taken), done.stdout + done.stderr
    assert ("old runs a release that refuses" in done.stdout) != taken
