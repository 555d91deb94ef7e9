"""A command resumes from a checkpoint that exceeds the limits on observed files. The limits have their real values."""

import os
from contextlib import closing, nullcontext
from unittest.mock import MagicMock

import pytest

from node.base.ipc import runs
from node.capture.watch import progress, reads
from node.capture.watch.read_probe import ReadProbe
from node.capture.watch.registry import Registration
from node.capture.watch.terms import Choice
from node.run.checkpoint.inventory import Checkpoint
from node.run.command.verification import Verification
from protocol.streams.summary import Summary
from storage.snapshots.entries import Entry
from storage.snapshots.listing import Listing
from tests.support.disks.trees import write
from tests.support.known_faults import known_fault


class Attempt:
    """Connects the checks of `spore run` with those of the agent, in a restored directory."""

    def __init__(self, top):
        self.top = top
        self.listing = Listing()
        self.probe = ReadProbe(str(top))

    def restore(self, checkpoint, names):
        """Add a checkpoint that is an hour newer than the one before."""
        saved_ns = (len(self.listing.index.checkpoints) + 1) * 3600 * 10**9
        self.listing.index.checkpoints[checkpoint] = saved_ns
        for name in names:
            path = f"{checkpoint}/{name}"
            write(self.top / path, b"state")
            for folder in dict.fromkeys((checkpoint, os.path.dirname(path))):
                if folder not in self.listing.folders:
                    self.listing.put(Entry(folder, 0, "d", 0o755, saved_ns))
            self.listing.put(Entry(path, 0, "f", 0o644, saved_ns, "", ()))

    def begin(self):
        order = [Checkpoint(self.top, *each) for each in reversed(self.listing.index.checkpoints.items())]
        options = MagicMock(require_resume=True, folders=())
        Verification(order[0], options, True, self._ask, None, print, MagicMock()).begin(order, uses_depths=True)

    def _ask(self, request, files, checkpoint, depths, required):
        assert len(files) <= runs.READ_FILES_MAX
        watch = progress.Progress(self.listing, Summary(), Registration("run", str(self.top)), self.probe)
        watch.expect_read(Choice(files, checkpoint, depths, required))
        return {"files": []}

    def read(self, path):
        (self.top / path).read_bytes()

    def is_stopped_by(self, save):
        write(self.top / save / "new.pt", b"later state")
        self.probe.judge([save])
        return self.probe.must_stop


@pytest.fixture
def attempt(tmp_path):
    made = Attempt(tmp_path)
    with closing(made.probe):
        yield made


def shards(count):
    return [f"rank-{rank}.pt" for rank in range(count)]


@pytest.mark.costly
@pytest.mark.parametrize("resumes", [True, False])
def test_only_a_command_that_reads_none_of_hundreds_of_shards_is_stopped(attempt, resumes):
    names = shards(runs.READ_FILES_MAX + 1)
    attempt.restore("last", names)
    attempt.begin()
    for name in names if resumes else ():
        attempt.read(f"last/{name}")
    assert attempt.is_stopped_by("last") != resumes


@pytest.mark.costly
@pytest.mark.parametrize("resumes", [True, False])
def test_a_command_may_resume_from_the_thousand_shards_of_the_checkpoint_before(attempt, resumes):
    names = shards(progress.FILES_MAX + 1)
    attempt.restore("step-10", names)
    attempt.restore("step-20", names[:1])
    attempt.begin()
    for name in names if resumes else ():
        attempt.read(f"step-10/{name}")
    assert attempt.is_stopped_by("step-20") != resumes


@pytest.mark.parametrize(
    ("loaded", "others", "is_faulty"),
    [
        ("step-20", runs.READ_FILES_MAX // 2 - 1, False),
        ("step-20", runs.READ_FILES_MAX // 2, True),
        ("step-10", progress.OBSERVED_MAX - 1, False),
        ("step-10", progress.OBSERVED_MAX, True),
    ],
)
def test_a_command_that_reads_only_the_state_beside_many_samples_goes_on(attempt, loaded, others, is_faulty):
    for checkpoint in ("step-10", "step-20"):
        samples = [f"{number}.png" for number in range(others if checkpoint == loaded else 0)]
        attempt.restore(checkpoint, ["model.pt", *samples])
    attempt.begin()
    attempt.read(f"{loaded}/model.pt")
    is_stopped = attempt.is_stopped_by("step-20")
    with known_fault("A command that has resumed is stopped") if is_faulty else nullcontext():
        assert not is_stopped


@pytest.mark.costly
def test_a_command_may_resume_from_an_old_checkpoint_behind_hundreds_of_directories(attempt):
    names = [f"{tensor}/0" for tensor in range(progress.OBSERVED_MAX)]
    for step in range(1, reads.FOLDERS_MAX // len(names) + 2):
        attempt.restore(f"step-{step}", names)
    attempt.begin()
    for name in names:
        attempt.read(f"step-1/{name}")
    is_stopped = attempt.is_stopped_by("step-2")
    with known_fault("A command that has resumed is stopped"):
        assert not is_stopped


@pytest.mark.costly
@pytest.mark.parametrize("resumes", [True, False])
def test_a_cache_of_many_names_before_the_load_changes_no_verdict(attempt, monkeypatch, resumes):
    monkeypatch.setattr(reads, "SERIES_MAX", 10)
    attempt.restore("last", ["model.pt"])
    attempt.begin()
    for letter in "abcdefghijklmnopqrstuvwxyz":
        write(attempt.top / f"cache_{letter}", b"tokens")
    if resumes:
        attempt.read("last/model.pt")
    assert attempt.is_stopped_by("last") != resumes


@pytest.mark.costly
def test_a_read_is_found_behind_thousands_of_other_events(attempt):
    attempt.restore("last", ["model.pt", "config.json"])
    attempt.begin()
    for _ in range(reads.EVENTS_MAX // 2):  # each causes three events
        attempt.read("last/config.json")
    attempt.read("last/model.pt")
    assert not attempt.is_stopped_by("last")
