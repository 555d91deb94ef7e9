"""A compute node has an unusable home directory, and reaches the cluster only through a real HTTP proxy."""

import os
import shlex
import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from node.base.ipc.address import substitute_folders
from tests.support.clusters.agents import tool
from tests.support.clusters.bare_machines import BareMachine, add_bundle, bare_machine
from tests.support.clusters.netns import machines
from tests.support.clusters.rented import Machine

pytestmark = pytest.mark.root
PASSWORD = "hunter2"


@pytest.mark.parametrize(
    ("downloader", "silently"),
    [("curl", False), *(pytest.param(name, True, marks=pytest.mark.soak) for name in ("curl", "wget", "busybox"))],
)
def test_the_line_installs_joins_and_stores_a_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, downloader: str, silently: bool
) -> None:
    with machines("home", "gpu") as net, ExitStack() as stack:
        monkeypatch.setenv("HOME", str(tmp_path / "gpu/home"))
        for folder in substitute_folders():
            stack.callback(shutil.rmtree, folder, ignore_errors=True)
        home = stack.enter_context(bare_machine(tmp_path / "home"))
        home.env["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        del home.env["SPORE_LISTEN"]
        gpu = stack.enter_context(bare_machine(tmp_path / "gpu", downloader))
        for name in ("ip", "timeout"):
            (gpu.programs / name).symlink_to(tool(name))
        (gpu.home / ".spore").touch()

        def paste(machine: BareMachine, line: str, code: int = 0, **env: str) -> subprocess.CompletedProcess[str]:
            done = machine.paste(shlex.join([*net.inside(machine.home.parent.name), "sh", "-c", line]), **env)
            assert done.returncode == code, done.stderr
            assert PASSWORD not in done.stdout + done.stderr
            return done

        address = net.address("home")
        for port, allowed in ((3128, 7946), (3129, 443)):
            config = tmp_path / f"{port}.conf"
            config.write_text(f"Port {port}\nListen {address}\nBasicAuth me {PASSWORD}\nConnectPort {allowed}\n")
            command = [*net.inside("home"), tool("tinyproxy"), "-dc", config]
            stack.callback(stack.enter_context(subprocess.Popen(command, stdout=subprocess.DEVNULL)).kill)
        Machine.until(lambda: net.run("home", "ss", "-ltn").count(":312") == 2, "the proxies listen")
        net.block("home", "gpu", 7946, silently=silently)
        paste(home, f"spore init --node home --address {address}:7946 --limit none --start")
        paste(home, "spore config set sync_routing.max_disk_usage_percent 99")
        add_bundle(home.home / ".spore")
        line = paste(home, "spore invite --guest --write 'run7/*'").stdout.strip()

        proxy = f"http://me:{PASSWORD}@{address}"
        gpu.env["HTTPS_PROXY"] = f"{proxy}:3128"
        assert "proxy" not in paste(gpu, line, 1, NO_PROXY=f"other, {address}").stderr
        paste(gpu, line, 1, https_proxy=f"{proxy}:port")
        assert "only port 443" in paste(gpu, line, 1, https_proxy=f"{proxy}:3129").stderr

        content = os.urandom(3 << 20)
        (gpu.home / "model").write_bytes(content)
        paste(gpu, f"{line} run --name run7 --dir outputs -- mv model outputs/")
        assert "run7" in paste(gpu, f"{line} runs").stdout
        paste(home, "spore restore run7 restored")
        assert (home.home / "restored/model").read_bytes() == content
        (log,) = [log for folder in substitute_folders() for log in folder.glob("agent.log")]
        assert PASSWORD not in log.read_text()
