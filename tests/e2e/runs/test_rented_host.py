"""The main path works with the bundle that we ship, on a host like those that people rent."""

import json
import shlex
import shutil
from pathlib import Path

import psutil
import pytest

from node.commands.restore import restore
from tests.support.clusters.agents import running
from tests.support.clusters.pods import Pod, public_directory
from tests.support.programs import host_probe, old_kernel
from tests.tools.built_bundle import built_bundle
from tests.trainers import launched

pytestmark = [pytest.mark.processes, pytest.mark.root]
# The trainer has two saves while it writes one, and the guide asks for room for one more.
QUOTA_BYTES = launched.WEIGHTS_BYTES * 7 // 2


@pytest.fixture
def fleet():
    bundle = built_bundle()
    with running({"home": {}}) as started:
        bundles = started.nodes["home"].folder / "bundles"
        bundles.mkdir(exist_ok=True)
        shutil.copy(bundle, bundles)
        yield started


def start_training(pod, line):
    pod.paste(f"{line} run --name run7 --dir outputs -- {shlex.join(pod.script(launched.__file__))}")
    return int(pod.heard(r"continuing from (\d+)\.")[1])


def stored_step(fleet, folder):
    """Restore the newest snapshot at home, and load it as the trainer would."""
    shutil.rmtree(folder, ignore_errors=True)
    restore(fleet.nodes["home"].folder, "run7", folder)
    return launched.load(folder)


def assert_rented_host(pod):
    agent = psutil.Process(int((pod.data / "agent.pid").read_text()))
    assert Path(agent.exe()).samefile(pod.bundle / "libexec/python")
    assert set(agent.uids()) == {old_kernel.USER}
    status = Path(f"/proc/{agent.pid}/status").read_text()
    assert "CapEff:\t0000000000000000" in status
    assert "Seccomp:\t2" in status
    assert f" {pod.volume} fuse " in Path(f"/proc/{agent.pid}/mounts").read_text()

    with Pod(pod.disk.with_name("probed"), 3_000_000, pod.bundle) as probed:
        assert probed.paste(shlex.join(probed.script(host_probe.__file__))).wait() == 0
        assert json.loads(probed.said()) == {
            "close_range": "ENOSYS",
            "faccessat2": "ENOSYS",
            "PIDFD_NONBLOCK": "EINVAL",
            "PIDFD_GET_INFO": "ENOTTY",
            "nanoseconds": [0, 0],
            "full": "EDQUOT",
            "written_bytes": 3_000_000,
            "shows_a_free_terabyte": True,
        }


@pytest.mark.main
def test_a_run_that_is_killed_in_a_save_continues_on_another_pod(fleet, tmp_path):
    invited = fleet.spore("home", "invite", "--json", "--guest", "--write", "run7/*", "--uses", "2")
    line = json.loads(invited.stdout)["install_command"]

    def save(pod, step):
        (pod.volume / f"go-{step}").touch()
        pod.heard(rf"saved {step}\.")
        assert pod.spore("safe", "--deadline", 240) == 0
        assert stored_step(fleet, tmp_path / "seen") == step

    with public_directory() as top:
        with Pod(top / "pod", QUOTA_BYTES) as pod:
            assert start_training(pod, line) == 0
            assert_rented_host(pod)
            for step in (1, 2, 3):
                save(pod, step)
            (pod.volume / "kill-4").touch()
            (pod.volume / "go-4").touch()
            pod.heard("in a save")
            assert pod.spore("safe", "--deadline", 2) == 1
            (pod.volume / "kill-4").unlink()
            assert pod.wait() == 1

        with Pod(top / "pod", QUOTA_BYTES) as pod:
            assert start_training(pod, line) == 3
            (pod.volume / "go-4").touch()
            (pod.volume / "go-5").touch()
            assert pod.wait() == 0
            assert pod.spore("safe", "--deadline", 240) == 0

    assert stored_step(fleet, tmp_path / "seen") == launched.STEPS
