"""A job on two hosts waits for each save as long as copies can come, also on busy machines."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from node.base.ipc.errors import CommandError
from tests.support.clusters import late_threads
from tests.support.clusters.agents import GENEROUS_SECONDS, HOSTS, running
from tests.support.clusters.saving_jobs import train
from tests.support.disks.folders import write_folder
from tests.support.disks.trees import write
from tests.support.lengths import scaled
from tests.support.programs.checkpoints import COMPLETE

pytestmark = pytest.mark.processes
GAVE_UP = "has 1 of 2 receipts, and no other store can accept it now"
NO_EVENTS = "from node.base.host import inotify; inotify._decode = lambda _: []"
SHIPPED_INTERVALS = dict.fromkeys(("auto_sync_interval_seconds", "gossip_interval_seconds", "settle_seconds"))


def train_with_late_threads(jobs: int, saves_per_job: int) -> None:
    """Half of the jobs use `required`. Three quarters save into the root, where the agent inspects their shares."""
    seed = late_threads.new_seed()
    print(f"The agents' threads are late: seed {seed}")
    with running(env=late_threads.environment(seed), **SHIPPED_INTERVALS) as fleet, ThreadPoolExecutor(jobs) as threads:

        def job(number: int) -> list[dict]:
            return train(fleet, f"run-{number}", saves_per_job, required=number % 2 == 0, in_root=number % 8 < 6)

        saves = [save for reports in threads.map(job, range(jobs)) for save in reports]
        print(f"{len(saves)} saves, the slowest in {max(save['seconds'] for save in saves):.1f} s")
        assert len(saves) == jobs * saves_per_job
        assert [save for save in saves if save["errors"]] == []


@pytest.mark.main
def test_a_few_saves_with_late_threads_get_their_copies() -> None:
    train_with_late_threads(jobs=2, saves_per_job=3)


@pytest.mark.soak
@pytest.mark.parametrize("part", range(scaled(10)))
def test_2000_saves_with_late_threads_get_their_copies(part: int) -> None:
    train_with_late_threads(jobs=8, saves_per_job=25)


@pytest.mark.main
def test_a_wait_continues_while_a_host_receives_the_second_copy() -> None:
    """The node outside the job has both shares long before the slow host has the other host's."""
    with running({**HOSTS, "b": {"bandwidth_limit_mbps": 2}}) as fleet:
        (save,) = train(fleet, "run", 1, required=False, shard_bytes=700_000)
        assert save["errors"] == []


@pytest.mark.main
def test_a_wait_ends_early_if_too_few_nodes_are_up() -> None:
    with running() as fleet:
        fleet.kill("c")
        (save,) = train(fleet, "run", 1, required=False)
        (error,) = save["errors"]
        assert GAVE_UP in error

        write_folder(fleet.nodes["a"].root / "checkpoints/checkpoint-500", COMPLETE["Hugging Face Trainer"][1])
        name = "checkpoint/checkpoints/checkpoint-500"  # the wait itself ingests it
        with pytest.raises(CommandError, match=GAVE_UP):
            fleet.ask("a", "wait", name=name, copies=2, timeout_seconds=GENEROUS_SECONDS, give_up=True)


@pytest.mark.main
def test_a_wait_finds_a_directory_whose_events_have_not_arrived(tmp_path: Path) -> None:
    write(tmp_path / "sitecustomize.py", NO_EVENTS)
    with running(env={"PYTHONPATH": str(tmp_path)}, auto_sync_interval_seconds=3600) as fleet:
        fleet.spore("a", "flush")  # the first scan has ended
        write_folder(fleet.nodes["a"].root / "checkpoints/checkpoint-500", COMPLETE["Hugging Face Trainer"][1])
        name = "checkpoint/checkpoints/checkpoint-500"
        assert fleet.ask("a", "wait", name=name, copies=2, timeout_seconds=GENEROUS_SECONDS)["copies"] >= 2

        write(fleet.nodes["a"].root / "checkpoints/checkpoint-500/results.json", "{}")
        fleet.ask("a", "wait", name=name, copies=2, timeout_seconds=GENEROUS_SECONDS)
        assert len(fleet.ask("a", "versions", name=name)) == 2
