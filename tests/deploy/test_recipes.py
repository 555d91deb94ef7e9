"""The container image, the Compose file, the SkyPilot task, and the start command for RunPod and Vast.ai."""

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import psutil
import pytest
import yaml

from node.cli.app import spore
from tests.support.clusters.agents import GENEROUS_SECONDS, running, tool
from tests.support.clusters.bare_machines import add_bundle, bare_machine
from tests.support.clusters.recipes import TRAINER, validator
from tests.support.paths import ROOT
from tests.tools.built_bundle import built_bundle

pytestmark = [pytest.mark.main, pytest.mark.system]

SPOT = ROOT / "deploy/spot"
GUIDE = (ROOT / "docs/guides/spot-instances.md").read_text()


def run_options(words: list[str]) -> list[object]:
    """Parse `... spore-spot.sh exec run OPTIONS` as the command line would."""
    return list(spore.commands["run"].make_context("run", words[words.index("run") + 1 :]).params.values())


def test_the_compose_file_is_valid() -> None:
    command = [
        validator("bin/docker-compose"),
        "-f",
        SPOT / "compose.yaml",
        "--profile",
        "*",
        "config",
        "--format=json",
    ]
    services = json.loads(subprocess.check_output(command))["services"]
    assert set(services) == {"trainer", "holder"}
    assert "run7" in run_options(services["trainer"]["command"])


def test_the_skypilot_task_recovers_after_a_preemption_and_waits_until_its_files_are_safe() -> None:
    from node.run import EXIT_PREEMPTED

    task = yaml.safe_load((SPOT / "skypilot.yaml").read_text())
    assert EXIT_PREEMPTED in task["resources"]["job_recovery"]["recover_on_exit_codes"]
    assert task["envs"].keys() & {option.envvar for option in spore.commands["run"].params} == {"SPORE_SAFE_WAIT"}


@pytest.mark.slow
@pytest.mark.processes
def test_the_start_commands_continue_a_run_on_the_next_rented_machine(tmp_path: Path) -> None:
    (start,) = re.findall(r"^(bash -c '.*?')\n```", GUIDE, re.MULTILINE | re.DOTALL)
    (invite,) = re.findall(r"^spore (invite --guest .*)", GUIDE, re.MULTILINE)
    (appended,) = re.findall(r"and append\s`(run .*?)`", GUIDE)
    pasted = shlex.join(["bash", "-c", f'cd /workspace && eval "exec $SPORE_INVITE {appended} --out outputs"'])
    skypilot = shlex.join(["bash", "-c", yaml.safe_load((SPOT / "skypilot.yaml").read_text())["run"]])
    (tmp_path / "code").mkdir()
    (tmp_path / "code/train.py").write_text(TRAINER.replace("sys.argv[-1]", '"outputs"'))
    with running({"a": {}, "b": {}}) as fleet:
        add_bundle(fleet.nodes["a"].folder)
        fleet.spore("a", "watch", str(tmp_path / "code"), "--wait")
        invited = fleet.spore("a", *shlex.split(invite))
        line = invited.stdout.strip()
        (encoded,) = re.findall(r"^SPORE_INVITE=([\w+/=]+)$", invited.stderr, re.MULTILINE)
        recipes = ((pasted, line), (start, encoded), (skypilot, encoded), (skypilot, line))
        for step, (command, variable) in enumerate(recipes):
            with bare_machine(tmp_path / f"machine-{step}") as machine:
                (machine.programs / "python").symlink_to(sys.executable)
                for program in ("bash", "base64"):
                    (machine.programs / program).symlink_to(tool(program))
                if command is skypilot:
                    shutil.copy(tmp_path / "code/train.py", machine.home)  # its `--workdir`
                (machine.home / "workspace").mkdir()
                words = shlex.split(command.replace("\\\n", "").replace("/workspace", f"{machine.home}/workspace"))
                env = machine.env | {"SPORE_INVITE": variable, "REPORTS": str(tmp_path)}
                with subprocess.Popen(words, env=env, cwd=machine.home) as container:
                    try:
                        fleet.until((tmp_path / f"run-from-{step}").exists, "it trains", GENEROUS_SECONDS)
                        children = psutil.Process(container.pid).children()
                        (trainer,) = [child for child in children if "train.py" in child.cmdline()]
                        assert "spore1-" not in str(trainer.environ())
                        assert encoded not in str(trainer.environ())
                    finally:
                        container.terminate()
                assert container.returncode == 75
                safe = machine.paste(". ./.profile; spore safe")
                assert safe.returncode == 0, safe.stdout + safe.stderr


@pytest.mark.soak
def test_the_image_is_installed_from_a_bundle_without_a_package_index(tmp_path: Path) -> None:
    """Runs the Dockerfile's install command locally."""
    (tmp_path / "dist").mkdir()
    (tmp_path / "dist/spore-bundle.tar.gz").symlink_to(built_bundle())
    (line,) = [each for each in (ROOT / "deploy/spot/Dockerfile").read_text().splitlines() if each.startswith("RUN")]
    command = line.partition("target=/dist ")[2].replace("/dist/", f"{tmp_path}/dist/")
    command = command.replace("/opt/spore/", f"{ROOT}/deploy/spot/")
    env = {**os.environ, "SPORE_PREFIX": str(tmp_path / "prefix"), "PIP_INDEX_URL": "http://127.0.0.1:9/none"}
    subprocess.run(["sh", "-c", command], env=env, check=True)
    done = subprocess.run([tmp_path / "prefix/current/bin/spore", "--version"], check=True, capture_output=True)
    assert done.stdout
