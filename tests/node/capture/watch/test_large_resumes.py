"""A command resumes from checkpoints of very many files. The limits have their real values."""

from contextlib import closing

import pytest

from node.base.ipc import runs
from node.capture.watch import reads
from tests.support.components.observed import observed, restore, state_of
from tests.support.disks.trees import write

pytestmark = pytest.mark.costly


@pytest.mark.parametrize("loaded", ["", "step-10", "step-20"])
def test_a_read_of_any_one_of_a_thousand_shards_counts(tmp_path, loaded):
    names = [f"rank-{rank}.pt" for rank in range(4 * runs.READ_FILES_MAX)]
    restore(tmp_path, *(f"step-{step}/{name}" for step in (10, 20) for name in names))
    with closing(observed(tmp_path)) as probe:
        if loaded:
            (tmp_path / loaded / names[-1]).read_bytes()
        write(tmp_path / ("step-20" if loaded else "step-10") / names[-1 if loaded else 0], b"later state")
        assert bool(probe.objection()) != bool(loaded)


@pytest.mark.parametrize("loaded", ["step-10", "step-20"])
def test_a_command_that_reads_only_the_state_beside_many_samples_goes_on(tmp_path, loaded):
    names = [*(f"{number}.png" for number in range(runs.READ_FILES_MAX)), "model.pt"]
    restore(tmp_path, *(f"step-{step}/{name}" for step in (10, 20) for name in names))
    with closing(observed(tmp_path)) as probe:
        (tmp_path / loaded / "model.pt").read_bytes()
        write(tmp_path / "step-20/model.pt", b"later state")
        assert state_of(probe) == runs.READ


@pytest.mark.parametrize(("folders", "state"), [(300, runs.READ), (reads.FOLDERS_MAX + 1, runs.UNOBSERVED)])
def test_a_command_may_resume_from_an_old_checkpoint_behind_many_directories(tmp_path, folders, state):
    restore(tmp_path, *(f"step-{step}/model.pt" for step in range(1, folders + 1)))
    with closing(observed(tmp_path)) as probe:
        (tmp_path / "step-1/model.pt").read_bytes()
        write(tmp_path / "step-2/model.pt", b"later state")
        assert state_of(probe) == state


@pytest.mark.parametrize(("events", "state"), [(reads.EVENTS_MAX, runs.READ), (1 << 17, runs.UNOBSERVED)])
def test_a_read_behind_thousands_of_other_events_stops_no_command(tmp_path, events, state):
    restore(tmp_path, "last/model.pt", "last/config.json")
    with closing(observed(tmp_path)) as probe:
        for _ in range(events // 2):  # each causes three events
            (tmp_path / "last/config.json").read_bytes()
        (tmp_path / "last/model.pt").read_bytes()
        write(tmp_path / "last/model.pt", b"later state")
        assert state_of(probe) == state
