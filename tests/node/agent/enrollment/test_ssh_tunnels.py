"""An issuer stops dialing a destroyed machine. A script replaces ssh."""

import asyncio
import json
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from node.agent.enrollment.ssh_session import READY, Login
from node.agent.enrollment.ssh_tunnels import AWAITED_HOURS_MAX, FAILED_HOURS_MAX, SshTunnels
from protocol.fleet import Fleet
from tests.support.core.cores import record


class Home:
    """An issuer with the lease of a run whose machine is gone."""

    def __init__(self, folder: Path, run_state: str, down: int) -> None:
        (folder / "identity").mkdir()
        self.context = Mock(directory=folder, node="home", fleet=Fleet("test"), spawn=asyncio.create_task)
        self.context.host = self.context.fleet.host("home")
        self.context.core.members = Mock(down=lambda: down, is_alive=lambda node: False)
        lease = record("spore/runs/watch/run7", 0, "gpu", meta=(("state", run_state),))
        self.context.manifest.queries.beginning = AsyncMock(return_value=[lease])

    async def runs_for(self, hours: int, login: Login | None = None) -> list[str]:
        """Start the tunnels, and return their states after these hours."""
        tunnels = SshTunnels(self.context, lambda: self.context.fleet)
        await tunnels.start()
        if login:
            await tunnels.open(login)
        for _ in range(hours):
            await tunnels.count_hour()
        return [tunnel["state"] for tunnel in tunnels.facts()]


@pytest.mark.costly
@pytest.mark.parametrize(
    ("run_state", "down", "hours"),
    [("finished", 0, FAILED_HOURS_MAX), ("running", 0, AWAITED_HOURS_MAX), ("finished", 1, AWAITED_HOURS_MAX)],
)
def test_hours_of_failure_add_up_across_restarts(tmp_path: Path, run_state: str, down: int, hours: int) -> None:
    home = Home(tmp_path, run_state, down)
    ssh = tmp_path / "ssh"
    ssh.write_text(f'#!/bin/sh\necho {READY}\n[ "$1" = -F/dev/null ] || while read -r line; do :; done\n')
    ssh.chmod(0o755)
    assert asyncio.run(home.runs_for(hours + 1, Login("gpu", [], 20_000, str(tmp_path), ""))) == ["up"]
    ssh.unlink()
    assert asyncio.run(home.runs_for(hours)) == ["down"]
    [stored] = json.loads((tmp_path / "identity/ssh_tunnels.json").read_text())
    assert stored.keys() == {"host", "arguments", "port", "path", "auth_socket"}, "0.9.0 rejects other fields"
    assert asyncio.run(home.runs_for(1)) == []
    assert asyncio.run(home.runs_for(0)) == []
