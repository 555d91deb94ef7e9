"""tunnel.sh tells a server that refuses forwarding from a port that is in use."""

import os
import signal
import socket
import subprocess
from pathlib import Path

import pytest

from tests.support.clusters.agents import GENEROUS_SECONDS
from tests.support.paths import ROOT
from tests.support.servers.sshd import sshd_in

pytestmark = pytest.mark.processes


@pytest.mark.main
@pytest.mark.parametrize(("restriction", "expected"), [("no-port-forwarding ", "refuses"), ("", "in use")])
def test_the_tunnel_stops_only_if_forwarding_is_refused(tmp_path: Path, restriction: str, expected: str) -> None:
    with sshd_in(tmp_path) as sshd, socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        (tmp_path / "authorized").write_text(restriction + (tmp_path / "authorized").read_text())
        (tmp_path / "known").write_text(f"[127.0.0.1]:{sshd.port} {sshd.host_key}\n")
        options = f"{port} -F /dev/null -p {sshd.port} -i {sshd.key} -o UserKnownHostsFile={tmp_path}/known 127.0.0.1"
        command = ["sh", ROOT / "deploy/spot/tunnel.sh", *options.split()]
        with subprocess.Popen(command, stderr=subprocess.PIPE, text=True, start_new_session=True) as tunnel:
            try:
                assert expected in next(line for line in tunnel.stderr if line.startswith("tunnel.sh"))
                if restriction:
                    assert tunnel.wait(GENEROUS_SECONDS) == 1
            finally:
                if tunnel.poll() is None:
                    os.killpg(tunnel.pid, signal.SIGKILL)
