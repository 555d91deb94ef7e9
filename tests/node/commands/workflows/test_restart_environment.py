"""`spore restart` keeps the variables that the agent reads, although the shell that runs it lacks them."""

import os
import subprocess

import pytest

from node.base.host.cloud_detection import Machine, detect
from node.commands.workflows.lifecycle import _variables_of


def kept(env):
    with subprocess.Popen(["/bin/cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=env, bufsize=0) as process:
        process.stdin.write(b"x")
        process.stdout.read(1)  # the kernel shows the environment only once `execve` is complete
        return _variables_of(process.pid)


def test_settings_credentials_proxies_and_ca_bundles_are_kept_and_nothing_else(monkeypatch):
    monkeypatch.setattr(os, "environ", {})
    names = ("SPORE_LISTEN", "AWS_PROFILE", "GS_ACCESS_KEY_ID", "GS_SECRET_ACCESS_KEY", "STORAGE_EMULATOR_HOST")
    names += ("NO_GCE_CHECK", "HTTPS_PROXY", "https_proxy", "NO_PROXY", "REQUESTS_CA_BUNDLE", "SSL_CERT_FILE")
    names += ("IDENTITY_ENDPOINT", "MSI_SECRET", "SSL_CERT_DIR", "ALL_PROXY")
    wanted = dict.fromkeys(names, "a=b")
    assert kept(wanted | {"SPORE_SUPERVISOR": "7", "PYTHONPATH": "/elsewhere"}) == wanted


def test_the_shells_proxy_replaces_one_in_the_other_letter_case(monkeypatch):
    monkeypatch.setattr(os, "environ", {"HTTPS_PROXY": "new"})
    assert kept({"https_proxy": "old", "no_proxy": "here"}) == {"no_proxy": "here"}


@pytest.mark.parametrize(
    "name", ["RUNPOD_POD_ID", "VAST_CONTAINERLABEL", "VAST_TCP_PORT_22", "SLURM_JOB_ID", "KUBERNETES_SERVICE_HOST"]
)
def test_the_restarted_agent_detects_the_same_machine(name, tmp_path):
    assert detect(kept({name: "1"}), tmp_path) == detect({name: "1"}, tmp_path) != Machine()
