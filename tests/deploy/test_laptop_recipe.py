"""The recipe with tunnel.sh for a laptop and one rented machine, over a real SSH connection."""

import os
import re
import shlex
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil
import pytest

from tests.support.clusters.agents import GENEROUS_SECONDS
from tests.support.clusters.bare_machines import BareMachine, add_bundle, bare_machine
from tests.support.clusters.netns import Machines, machines
from tests.support.clusters.rented import Machine
from tests.support.paths import ROOT
from tests.support.servers.sshd import sshd_in

pytestmark = [pytest.mark.root, pytest.mark.soak]
until = Machine.until

RECIPE = """
laptop$ spore init --node laptop --address 127.0.0.1:7947 --limit none --start
laptop$ uv run deploy/standalone.py
laptop$ spore watch ~/project --name code
laptop$ spore watch ~/datasets/shards --name dataset
laptop$ spore invite --guest --read code --read dataset --write 'run7/*' --uses 100 --ttl 30d  # prints a long LINE
laptop$ sh deploy/spot/tunnel.sh 7947 gpu  # leave it running; `ssh gpu` must work without a prompt
gpu$ mkdir -p project && cd project
gpu$ setsid LINE run --name run7 --dir outputs --input code=. --input dataset=data -- ./train.sh \
       >>train.log 2>&1 </dev/null &
"""
DATA = "data" * 1_000_000
# Saves one step for each file `go-STEP` in its directory, and finishes after the third.
TRAINER = """#!/bin/sh
step=$(cat outputs/step 2>/dev/null || echo 0)
echo "starting after $step"
while [ $((step += 1)) -le 3 ]; do
    until [ -e go-$step ]; do sleep 0.1; done
    echo $step >outputs/new && mv outputs/new outputs/step
done
"""


def commands(prompt: str) -> list[str]:
    return [line.split("  #")[0] for line in re.findall(rf"^{prompt}\$ (.*)", RECIPE, re.MULTILINE)]


@contextmanager
def rented(net: Machines, name: str, folder: Path, laptop: BareMachine) -> Iterator[tuple[BareMachine, str, int]]:
    """Yield a machine, the laptop's `ssh` command for it, and the process group of the recipe's tunnel."""
    with bare_machine(folder) as gpu, sshd_in(folder / "sshd", net.address(name), net.inside(name)) as sshd:
        known = folder / "known_hosts"
        known.write_text(f"[{net.address(name)}]:{sshd.port} {sshd.host_key}\n")
        options = f"-F /dev/null -p {sshd.port} -i {sshd.key} -o UserKnownHostsFile={known} {net.address(name)}"
        (tunnel,) = [line for line in commands("laptop") if "tunnel.sh" in line]
        words = shlex.split(tunnel.replace(" gpu", f" {options}"))
        env = laptop.env | {"SILENT_SECONDS": "3"}
        with subprocess.Popen([*net.inside("laptop"), *words], cwd=ROOT, env=env, start_new_session=True) as process:
            try:
                until(lambda: ":7947 " in net.run(name, "ss", "-ltn"), "the tunnel is up")
                yield gpu, f"{shlex.join(net.inside('laptop'))} ssh {options}", process.pid
            finally:
                os.killpg(process.pid, signal.SIGKILL)


def start_training(gpu: BareMachine, ssh: str, line: str) -> None:
    """Type the recipe's commands into a terminal, which then hangs up."""
    typed = "; ".join(commands("gpu")).replace("LINE", line)
    remote = shlex.join(["env", "-C", str(gpu.home), "-i", *map("=".join, gpu.env.items()), "sh", "-c", typed])
    words = [*shlex.split(ssh), "-tt", f"{remote}; sleep 1"]
    subprocess.run(words, stdin=subprocess.DEVNULL, check=True, timeout=GENEROUS_SECONDS)


def printed(gpu: BareMachine) -> str:
    return "".join(log.read_text() for log in gpu.home.rglob("train.log"))


def save(gpu: BareMachine, step: int) -> None:
    project = until(lambda: "starting after" in printed(gpu) and next(gpu.home.rglob("train.sh")).parent, "it trains")
    (project / f"go-{step}").touch()
    until(lambda: [path for path in project.glob("outputs/step") if path.read_text() == f"{step}\n"], "it has saved")


def test_a_run_survives_a_closed_laptop_and_moves_to_the_next_machine(tmp_path: Path) -> None:
    with machines("laptop", "gpu1", "gpu2") as net, bare_machine(tmp_path / "laptop") as laptop:
        laptop.env |= {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
        del laptop.env["SPORE_LISTEN"]
        for folder in ("project", "datasets/shards"):
            (laptop.home / folder).mkdir(parents=True)
        (laptop.home / "project/train.sh").write_text(TRAINER)
        (laptop.home / "project/train.sh").chmod(0o755)
        (laptop.home / "datasets/shards/0.bin").write_text(DATA)

        def types(command: str) -> str:
            done = laptop.paste(shlex.join([*net.inside("laptop"), "sh", "-c", command]))
            assert done.returncode == 0, done.stderr
            return done.stdout

        def has_step(step: int) -> bool:
            restoring = "spore restore run7 fetched >/dev/null 2>&1; cat fetched/step 2>/dev/null; true"
            return types(restoring) == f"{step}\n"

        for command in commands("laptop"):
            if "standalone.py" in command:
                add_bundle(laptop.home / ".spore")
                types("spore config set sync_routing.max_disk_usage_percent 99")
            elif "tunnel.sh" not in command:
                line = types(command).strip()

        with rented(net, "gpu1", tmp_path / "gpu1", laptop) as (gpu, ssh, tunnel):
            start_training(gpu, ssh, line)
            save(gpu, 1)
            until(lambda: has_step(1), "the laptop has step 1")

            # The laptop sleeps, and wakes up without its connections. The machine hears nothing of either.
            agent = psutil.Process(int((laptop.home / ".spore/agent.pid").read_text()))
            (sleeper,) = [each for each in psutil.Process(tunnel).children(recursive=True) if each.name() == "ssh"]
            agent.suspend()
            sleeper.suspend()
            until(lambda: ":7947 " not in net.run("gpu1", "ss", "-ltn"), "the stale session has released the port")
            save(gpu, 2)
            with suppress(psutil.NoSuchProcess):
                sleeper.kill()
            agent.resume()
            until(lambda: has_step(2), "the laptop has step 2")

        with rented(net, "gpu2", tmp_path / "gpu2", laptop) as (gpu, ssh, _):
            start_training(gpu, ssh, line)
            save(gpu, 3)
            until(lambda: "run7 finished, and its files are safe" in printed(gpu), "the run has finished")
            assert "starting after 2" in printed(gpu)
            assert next(gpu.home.rglob("data/0.bin")).read_text() == DATA
