"""A Transformers script ignores its checkpoint on a second machine, and its user goes back with the printed command."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from node.run import EXIT_PREEMPTED
from tests.stress.blackbox import fingerprints
from tests.support.clusters.agents import running
from tests.support.clusters.rented import KEEPERS, SCRIPTS, SECONDS_MAX, Machine, token_of

pytestmark = pytest.mark.processes
RUN = "forgetful"
SAVE_STEPS = 5  # as in the script
FIRST_STEPS = 100  # more than the second machine reaches
ENDLESS = 10**6
PAUSE_SECONDS = 0.25  # per step, so that each save gets its own snapshot


def checkpoints_in(outputs: Path) -> dict[int, str | None]:
    """Return the fingerprint of each whole checkpoint by its step."""
    folders = [marker.parent for marker in outputs.glob("checkpoint-*/trainer_state.json")]
    return {int(folder.name.removeprefix("checkpoint-")): fingerprints.of_path(folder) for folder in folders}


def run_in_a_new_shell(line: str) -> None:
    env = {"PATH": os.pathsep.join([str(Path(sys.executable).parent), os.defpath])}
    done = subprocess.run(["sh", "-c", line], env=env, capture_output=True, text=True, timeout=SECONDS_MAX, check=False)
    assert done.returncode == 0, done.stderr


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_the_printed_command_recovers_a_checkpoint_that_transformers_ignored_for_ten_saves(tmp_path: Path) -> None:
    script, correct = tmp_path / "train.py", (SCRIPTS / "hugging_face.py").read_text()
    forgetful, replaced = re.subn(r"(?m)^trainer\.train\(.+$", "trainer.train(resume_from_checkpoint=False)", correct)
    assert replaced == 1
    script.write_text(forgetful)
    with running(KEEPERS, flush_seconds=None) as fleet:
        token = token_of(fleet)
        with Machine(tmp_path / "disk").join(token, "first") as first:
            first.train(RUN, script, ENDLESS, 0.02)
            first.heard("begins at 0")
            first.until(lambda: any(first.outputs.glob("checkpoint-[1-9]??")), f"it passes step {FIRST_STEPS}")
            first.give_notice(60)
            assert first.wait() == EXIT_PREEMPTED, first.said()
            good = checkpoints_in(first.outputs)
            best = max(good)

        with Machine(tmp_path / "disk").join(token, "second") as second:
            second.env["SPORE_REQUIRE_RESUME"] = "0"
            second.train(RUN, script, 10 * SAVE_STEPS, PAUSE_SECONDS)
            second.heard("begins at 0")
            line = second.heard(r"to go back to it, .*: (spore restore .+)\n")[1]
            assert second.wait() == 0, second.said()
            said = second.said()
            assert f"the snapshot with checkpoint-{best} is protected" in said
            assert said.count("to go back to it") == 1, said
            assert sorted(checkpoints_in(second.outputs)) == [9 * SAVE_STEPS, 10 * SAVE_STEPS]

            run_in_a_new_shell(line)
            assert checkpoints_in(second.outputs) == good

        script.write_text(correct)
        last = (best // SAVE_STEPS + 3) * SAVE_STEPS
        with Machine(tmp_path / "disk").join(token, "third") as third:
            assert third.train(RUN, script, last, PAUSE_SECONDS).wait() == 0, third.said()
            assert f"begins at {best}\n" in third.said()
            assert "warning" not in "".join(re.findall(r"(?m)^spore: .*", third.said()))
        assert fleet.ask("keeper-1", "snapshots", name=RUN)[0]["step"] == last
