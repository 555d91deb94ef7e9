"""The next attempt's program gets all or nothing of a save that only `--checkpoints` names."""

from pathlib import Path

import pytest

from tests.support.clusters.set_ups import SetUp, set_ups
from tests.support.disks.folders import write_folder
from tests.support.programs.checkpoints import saved

pytestmark = [pytest.mark.system, set_ups(main="fleet")]

WHOLE = {"state-4/actor.pt": saved(1), "state-4/critic.pt": saved(2)}
TORN = {
    "state-5/actor.pt": saved(3),
    "state-5/critic.pt": saved(4)[:-30],
    "state-6.foo": saved(5)[:-30],
    "state-7.tmp/actor.pt": saved(6),
}


@pytest.mark.main
@pytest.mark.parametrize("origin", ["no snapshot", "after the snapshot", "the last attempt"])
def test_a_torn_save_is_neither_offered_nor_found(set_up: SetUp, tmp_path: Path, origin: str) -> None:
    machine = set_up.shared()
    machine.outputs = tmp_path / "project/outputs"

    def attempt(script: str) -> None:
        command = ["sh", "-c", 'cd "$0"; . ../script; exit 3', machine.outputs]
        machine.outputs.with_name("script").write_text(script)
        assert machine.run(tmp_path.name, command, "--checkpoints", "state-*") == 3, machine.said()

    write_folder(machine.outputs, WHOLE)
    if origin == "the last attempt":
        write_folder(tmp_path / "torn", TORN)
        attempt("cat state-4/* > /dev/null; cp -r ../../torn/. .")
    else:
        if origin == "after the snapshot":
            attempt("")
        write_folder(machine.outputs, TORN)
    attempt('echo "${SPORE_RESUME_FROM##*/}" state-?/* $(find . -name "*.foo") > ../seen')
    assert machine.outputs.with_name("seen").read_text().split() == ["state-4", *WHOLE], machine.said()
    assert machine.set_aside("state-5/actor.pt")
