"""An index remembers a run's earlier writes, and the next attempt judges its command by them."""

import subprocess
from contextlib import closing

import pytest

from node.base.ipc import runs
from node.capture.watch import trail as limits
from node.capture.watch.read_probe import observe
from node.capture.watch.terms import Choice
from node.capture.watch.trail import Trail
from storage.snapshots.index import Index, parse_index
from tests.support.components.observed import probe_of, restore, state_of
from tests.support.components.snapshots import Watched


def play(top, script):
    subprocess.run(["sh", "-c", script], cwd=top, check=True, stdout=subprocess.DEVNULL)


def state_after(top, paths, script):
    with closing(probe_of(top)) as probe:
        probe.trail.paths = paths
        observe([(probe, {})], Choice(is_required=True))
        play(top, script)
        return state_of(probe)


def trail_after(watched, scripts, has_events=True):
    """Run each script of an attempt and take a snapshot. Return the trail of the last index."""
    with closing(Trail(str(watched.top))) as trail:
        trail.record(watched.listing)
        for script in scripts:
            if not has_events:
                trail.close()
            play(watched.top, script)
            watched.snapshot()
            trail.record(watched.listing)
            watched.listing.rewritten.clear()
    return parse_index(watched.listing.index.encode()).trail


@pytest.mark.costly
@pytest.mark.parametrize("has_events", [True, False])
@pytest.mark.parametrize(
    ("script", "state"),
    [
        ("cat a.pkl; echo 9 >c_1.pt", runs.STARTED_OVER),
        ("echo 9 >a.pkl", runs.UNREAD),
        ("cat b.pt; echo 9 >c_1.pt", runs.READ),
    ],
)
def test_the_next_attempt_tells_a_cache_from_a_best_model_and_knows_deleted_saves(tmp_path, has_events, script, state):
    watched = Watched(tmp_path)
    scripts = ["echo 0 >a.pkl", "echo 1 | tee b.pt >c_1.pt", "echo 22 >b.pt", "echo 3 >c_3.pt; rm c_1.pt"]
    paths = trail_after(watched, ["; ".join(scripts)] if has_events else scripts, has_events)
    script = f"echo 9 >b.pt; {script}" if state == runs.STARTED_OVER else script
    assert state_after(watched.top, paths, script) == state


@pytest.mark.costly
def test_a_json_file_that_the_run_keeps_rewriting_shows_a_resume(tmp_path):
    watched = Watched(tmp_path)
    paths = trail_after(watched, ["echo 0 >b.json; for n in 1 2; do echo $n | tee a.json >a.npy; done"])
    for read, state in (("a.json", runs.READ), ("b.json", runs.STARTED_OVER)):
        assert state_after(watched.top, paths, f"cat {read}; echo 3 >a.npy") == state


@pytest.mark.parametrize(("read", "state"), [("a.pt", runs.READ), ("a.log", runs.STARTED_OVER)])
def test_any_checkpoint_of_a_snapshot_without_a_trail_may_be_one_that_the_run_rewrites(tmp_path, read, state):
    restore(tmp_path, "a.log", "a.pt", "b_8.pt", "b_9.pt")
    trail = Trail(str(tmp_path))
    trail.load(Index(checkpoints={"a.pt": 1, "b_8.pt": 2, "b_9.pt": 3}), has_saved_twice=True)
    assert state_after(tmp_path, trail.paths, f"cat {read}; echo 1 >a.pt; echo 1 >b_8.pt") == state


@pytest.mark.costly
def test_a_trail_is_bounded_and_still_takes_a_rewritten_file(tmp_path):
    results = f"for n in $(seq {2 * limits.PATHS_MAX}); do echo $n >$n.pt; done"
    paths = trail_after(Watched(tmp_path), [results, "echo 1 >last.pt", "echo 22 >last.pt"])
    assert list(paths) == [*(f"{number}.pt" for number in range(1, limits.FIRST_PATHS_MAX + 1)), "last.pt"]
    assert [path for path, write in paths.items() if write.is_rewritten] == ["last.pt"]
