"""A changed command does not get the result of a finished training, also if the run's state no longer says so."""

from pathlib import Path

import pytest

from tests.support.clusters.set_ups import SetUp, set_ups

pytestmark = pytest.mark.system

TRAINER = """
step=$(cat outputs/last.pt 2>/dev/null || echo 0)
echo started with "$@" >>outputs/train.log
[ "$2" = typo ] && exit 3
[ "$step" -lt "$1" ] && echo "$1" >outputs/last.pt && echo trained
exit "${CODE:-0}"
"""


def training(steps: int, rate: str) -> list[object]:
    return ["sh", "-c", TRAINER, "sh", steps, rate]


@pytest.mark.main
@set_ups(main="to")
def test_a_run_stays_finished_until_an_attempt_with_again_has_saved(set_up: SetUp, tmp_path: Path) -> None:
    with set_up.rent(tmp_path / "gpu", "again") as machine:
        machine.cwd = machine.outputs.parent
        assert machine.run("again", training(10, "a")) == 0, machine.said()
        assert machine.run("again", training(20, "typo"), "--again") == 3, machine.said()
    with set_up.rent(tmp_path / "gpu", "again-2") as machine:
        machine.cwd = machine.outputs.parent
        assert machine.run("again", training(10, "b")) == 1, machine.said()
        assert "has finished with another command" in machine.said()
        machine.env["CODE"] = "3"
        assert machine.run("again", training(20, "b"), "--again") == 3, machine.said()
        del machine.env["CODE"]
        assert machine.run("again", training(30, "b")) == 0, machine.said()
        assert "trained" in machine.said()


@set_ups(main="home")
@pytest.mark.parametrize("code", [0, 3])
def test_a_run_that_lacks_only_its_upload_has_finished(set_up: SetUp, tmp_path: Path, code: int) -> None:
    name = f"unsafe-{code}"
    with set_up.rent(tmp_path / "gpu", name) as machine:
        machine.cwd = machine.outputs.parent
        rules = machine.cwd / ".sporeignore"
        rules.write_bytes(b"\xff\n")
        machine.env["CODE"] = str(code)
        assert machine.run(name, training(10, "a")) == 74, machine.said()
        rules.unlink()
        del machine.env["CODE"]
        if code == 0:
            assert machine.run(name, training(10, "b")) == 1, machine.said()
            assert "has finished with another command" in machine.said()
        remedy = ["--again"] if code == 0 else []
        assert machine.run(name, training(20, "b"), *remedy) == 0, machine.said()
        assert "trained" in machine.said()
