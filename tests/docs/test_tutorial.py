"""The tutorial's commands run as printed, against real agents on loopback."""

import os
import re
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import psutil
import pytest

from node.cli.demo.local_fleet import free_ports
from tests.docs.pages import read

TUTORIAL_SECONDS = 300  # the tutorial promises five minutes


def with_free_ports(script: str) -> str:
    """Replace the tutorial's fixed ports, which a parallel test run may be using."""
    addresses = set(re.findall(r"127\.0\.0\.1:\d+", script))
    free = dict(zip(addresses, free_ports(len(addresses)), strict=True))
    return re.sub(r"127\.0\.0\.1:\d+", lambda found: f"127.0.0.1:{free[found[0]]}", script)


def kill_agents(directory: Path) -> None:
    """Kill the agents that a failed run left behind."""
    for path in directory.glob("*/*/agent.pid"):
        with suppress(psutil.Error):
            agent = psutil.Process(int(path.read_text()))
            if str(path.parent) in agent.cmdline():
                agent.send_signal(signal.SIGKILL)


@pytest.mark.main
@pytest.mark.system
def test_the_tutorial_restores_a_checkpoint_on_another_node_and_cleans_up() -> None:
    script = with_free_ports("".join(re.findall(r"^```sh\n(.*?)^```$", read("tutorial.md"), re.MULTILINE | re.DOTALL)))
    with TemporaryDirectory() as name:  # shorter than tmp_path: a socket address has at most 107 bytes
        directory = Path(name).resolve()
        path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        try:
            done = subprocess.run(
                ["bash", "-e", "-c", script],
                cwd=directory,
                env={"PATH": path, "HOME": name},
                capture_output=True,
                text=True,
                timeout=TUTORIAL_SECONDS,
                check=False,
            )
        finally:
            kill_agents(directory)
        print(done.stdout, done.stderr)
        assert done.returncode == 0
        assert done.stdout.count("\nbest.pth\n") == 2
        assert "\nstep 2\n" in done.stdout
        assert "run2 resumed from step-1.ckpt" in done.stderr
        assert "\nthe checkpoint is intact\n" in done.stdout
        assert "\nthe model is back\n" in done.stdout
        assert not (directory / "spore-tutorial").exists()
