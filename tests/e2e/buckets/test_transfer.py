"""Tests `spore transfer` on real agents: work sharing, takeover, permissions, rate limits and artifacts."""

import io
import os
import signal
import tarfile
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

import pytest

from node.cli.demo.local_fleet import LocalFleet
from node.copying.bucket_jobs.rpc_client import AgentRpc
from node.copying.mirror.endpoint.channel import EndpointError
from tests.support.clusters.agents import GENEROUS_SECONDS, durable, logged, started
from tests.support.clusters.transfers import MIB, Command, contents_of, fill, fleet_for, some_files, workers_of
from tests.support.servers.buckets import Store, s3_store
from tests.support.servers.gates import Asked, Reply, error

pytestmark = pytest.mark.processes
FILES = some_files(40)
LARGE = some_files(0, large=64)


@dataclass
class World:
    store: Store
    fleet: LocalFleet
    bucket: str
    closed: str
    folder: Path
    url: str = ""

    def transfer(self, *arguments: object, on: str = "desk") -> Command:
        return Command(self.store.env, *arguments, directory=self.fleet.nodes[on].folder)


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[World]:
    with s3_store() as store:
        bucket, closed, folder = store.new_bucket(), store.new_bucket(), tmp_path_factory.mktemp("shared")
        more = {
            "allowed_paths": {"r": {"path": f"{closed}/read"}},
            "egress_prices": {"one": 90, "two": 20, "three": 50},
        }
        with fleet_for(store, folder, [bucket], **more) as fleet:
            yield World(store, fleet, bucket, closed, folder)


@pytest.fixture
def world(shared: World) -> World:
    shared.store.gate.reset()
    if away := [name for name, node in shared.fleet.nodes.items() if not node.running]:
        started(shared.fleet, *away)
    word = os.urandom(4).hex()
    return World(
        shared.store, shared.fleet, shared.bucket, shared.closed, shared.folder / word, f"{shared.bucket}/{word}"
    )


def by_node(report: dict, field: str = "total_bytes_transferred") -> Counter[str]:
    return sum((Counter({result["node"]: result[field]}) for result in report["benchmark_results"]), Counter())


def held(world: World, when: Callable[[Asked], object]) -> tuple[threading.Event, threading.Event]:
    """Block matching requests at the proxy. Return two events: one is set when a request arrives, the other releases
    them.
    """
    reached, released = threading.Event(), threading.Event()

    def hold(asked: Asked, answer: Callable[[], Reply]) -> Reply:
        reached.set()
        released.wait(GENEROUS_SECONDS)
        return answer()

    world.store.gate.fail(10**6, hold, when)
    return reached, released


def test_nodes_share_the_work_on_files_and_one_large_object_in_both_directions(world: World) -> None:
    size = sum(map(len, (FILES | LARGE).values()))
    up = world.transfer(fill(world.folder / "a", FILES | LARGE), world.url, "--nodes", "gpu-*", "--json").report()
    assert world.store.contents(world.url) == FILES | LARGE
    assert world.store.gate.uploaded_bytes(world.url) - size < 5_000  # allows for the label
    down = world.transfer(world.url, f"gpu-*:{world.folder}/b", "--json").report()
    assert contents_of(world.folder / "b") == FILES | LARGE
    for report in (up, down):
        assert (report["moved_files"], report["moved_bytes"], report["source_files"]) == (41, size, 41)
        assert [24 * MIB < moved < 41 * MIB for _, moved in sorted(by_node(report).items())] == [True, True]
    logged(world.fleet, "gpu-1", "@desk", "transfer_started", world.url)


@pytest.mark.slow
def test_other_nodes_take_over_from_a_dead_node_although_the_command_died_with_it(world: World) -> None:
    reached, released = held(world, lambda asked: asked.query.get("partNumber") in ("7", "8", "9"))
    arguments = (fill(world.folder, FILES | LARGE), world.url, "--nodes", "*", "--streams", 1, "--json")
    command = world.transfer(*arguments)
    assert reached.wait(GENEROUS_SECONDS)
    world.fleet.kill("desk")
    assert command.ended().returncode == 3
    again = world.transfer(*arguments, on="gpu-1")
    world.fleet.until(lambda: "under way" in again.said(), "the command has found the transfer", GENEROUS_SECONDS)
    released.set()
    assert again.report()["failures"] == []
    assert world.store.contents(world.url) == FILES | LARGE
    assert world.store.gate.uploaded_bytes(world.url) < sum(map(len, (FILES | LARGE).values())) + 8 * MIB + 50_000
    assert world.store.unfinished(world.url) == []


@pytest.mark.slow
def test_the_failures_of_all_nodes_are_listed_and_retried(world: World, tmp_path: Path) -> None:
    files = {f"{os.urandom(60).hex()}.bin": b"x" for _ in range(60)}  # more than fit in one record
    world.store.gate.fail(10**6, error(400, "Broken"), lambda asked: asked.method == "PUT" and ".bin" in asked.key)
    place = tmp_path / "result_all.json"
    arguments = (
        fill(world.folder, files | {"good": b""}),
        world.url,
        "--nodes",
        "gpu-*",
        "--report",
        tmp_path,
        "--json",
    )
    report = world.transfer(*arguments).report(1)
    assert [failure["name"] for failure in report["failures"]] == sorted(files)
    assert {failure["node"] for failure in report["failures"]} == {"gpu-1", "gpu-2"}
    world.store.gate.reset()
    assert by_node(world.transfer("--retry", place, "--json").report()) == {"gpu-1": 30, "gpu-2": 30}
    assert world.store.contents(world.url) == contents_of(world.folder)


def test_concurrent_jobs_all_complete(world: World) -> None:
    def order(number: int) -> str:
        with closing(AgentRpc(world.fleet.nodes["desk"].folder)) as line:
            places = {"source": str(world.folder), "destination": f"{world.url}/{number}"}
            return str(line.ask("order", order={**places, "nodes": ["gpu-1"]})["place"])

    fill(world.folder, {"a": b"a"})
    with ThreadPoolExecutor(3) as threads:
        assert len(set(threads.map(order, range(3)))) == 3
    world.fleet.until(lambda: len(world.store.contents(world.url)) == 3, "all have arrived", GENEROUS_SECONDS)


@pytest.mark.slow
def test_no_file_is_skipped_when_nodes_see_different_listings(world: World) -> None:
    def change(asked: Asked, answer: Callable[[], Reply]) -> Reply:
        """Block one node after it has listed the first directory, while the other transfers its share of both."""
        world.fleet.until(lambda: len(world.store.contents(world.url)) >= 34, "one has sent", GENEROUS_SECONDS)
        fill(world.folder, {"z/0": b"new"})
        return answer()

    files = {f"{folder}/{number}": b"x" for folder in "az" for number in range(10, 44)}
    world.store.gate.fail(1, change, lambda asked: "list-type" in asked.query)
    fill(world.folder, files)
    world.transfer(world.folder, world.url, "--nodes", "gpu-*", "--json").report()
    assert world.store.contents(world.url) == files | {"z/0": b"new"}


def test_node_local_directories_are_transferred_completely_and_do_not_overwrite_each_other(world: World) -> None:
    for node in ("gpu-1", "gpu-2"):
        fill(world.fleet.nodes[node].folder / "workspace/out", {f"{node}.log": b"log", "model.pt": node.encode()})
    world.transfer("gpu-*:out", f"{world.url}/{{node}}", "--json").report()
    assert sorted(world.store.contents(world.url)) == [
        *("gpu-1/gpu-1.log", "gpu-1/model.pt", "gpu-2/gpu-2.log", "gpu-2/model.pt")
    ]
    (failure,) = world.transfer("gpu-*:out", f"{world.url}-one", "--json").report(1)["failures"]
    assert (failure["name"], "put {node} into" in failure["error"]) == ("model.pt", True)
    (failure,) = world.transfer("*:out", f"{world.url}/{{node}}", "--json").report(1)["failures"]
    assert (failure["node"], "there is no " in failure["error"]) == ("desk", True)
    world.transfer(f"{world.url}/gpu-1", "gpu-*:in", "--json").report()
    assert contents_of(world.fleet.nodes["gpu-2"].folder / "workspace/in") == {
        "gpu-1.log": b"log",
        "model.pt": b"gpu-1",
    }


@pytest.mark.slow
def test_files_of_a_shared_directory_that_only_one_node_sees_are_transferred(world: World) -> None:
    both, own = {f"{number}": b"x" for number in range(6)}, {f"late/{number}": b"y" for number in range(12)}
    fill(world.fleet.nodes["gpu-1"].folder / "workspace/stale", both | own)
    fill(world.fleet.nodes["gpu-2"].folder / "workspace/stale", both)
    for node in ("gpu-1", "gpu-2"):
        os.mkfifo(world.fleet.nodes[node].folder / "workspace/stale/pipe")
    report = world.transfer("gpu-*:stale", world.url, "--shared", "--json").report(1)
    assert world.store.contents(world.url) == both | own
    assert [failure["name"] for failure in report["failures"]] == ["pipe"]
    assert (report["moved_files"], report["source_files"]) == (18, 19)


def test_a_command_that_attaches_to_a_running_job_also_covers_newer_files(world: World) -> None:
    reached, released = held(world, lambda asked: asked.method == "PUT")
    arguments = (fill(world.folder, {"early": b"e"}), world.url, "--nodes", "gpu-1")
    assert world.transfer(*arguments, "--background").ended().returncode == 0
    assert reached.wait(GENEROUS_SECONDS)
    fill(world.folder, {"last": b"l"})
    again = world.transfer(*arguments, "--json")
    world.fleet.until(lambda: "under way" in again.said(), "the command has found the transfer", GENEROUS_SECONDS)
    released.set()
    assert again.report()["moved_files"] == 2
    assert world.store.contents(world.url) == {"early": b"e", "last": b"l"}


def test_the_object_of_a_node_that_does_not_participate_is_not_overwritten(world: World) -> None:
    world.store.write(f"{world.url}/model.pt", b"of gpu-2")
    fill(world.fleet.nodes["gpu-1"].folder / "workspace/only", {"model.pt": b"of gpu-1"})
    world.transfer("gpu-*:only", world.url, "--json").report(1)
    assert world.store.contents(world.url) == {"model.pt": b"of gpu-2"}


def test_a_directory_and_a_file_are_not_uploaded_to_the_same_object(world: World, tmp_path: Path) -> None:
    fill(tmp_path, {"twin.tar": b"the file", "twin/weights": b"w"})
    for name in ("twin.tar", "twin"):
        world.fleet.spore("desk", "put", str(tmp_path / name), "--kind", "checkpoint")
    (message,) = world.transfer("--artifacts", "checkpoint/twin*", world.url, "--json").report(1)["failed_messages"]
    assert "a file and a directory" in message
    assert world.store.contents(world.url) == {"checkpoint/twin.tar": b"the file"}


@pytest.mark.ci
def test_nodes_access_only_the_locations_that_their_hosts_file_allows(world: World, tmp_path: Path) -> None:
    def refusal(*places: object) -> str:
        (message,) = world.transfer(*places, "--nodes", "gpu-1", "--json").report(1)["failed_messages"]
        return str(message)

    fill(world.folder, {"a": b"a"})
    fill(tmp_path, {"private": b"private"})
    world.store.write(f"{world.closed}/read/a", b"a")
    world.store.write(f"{world.closed}/reading/a", b"a")
    assert "not among the `allowed_paths`" in refusal(f"{world.closed}/reading", world.folder)
    assert "may only be read" in refusal(world.folder, f"{world.closed}/read")
    assert "is outside the workspace" in refusal(tmp_path, world.url)
    assert "is outside the workspace" in refusal(f"{world.closed}/read", world.fleet.nodes["gpu-1"].folder / "identity")
    assert (world.store.contents(world.url), world.store.contents(f"{world.closed}/read")) == ({}, {"a": b"a"})
    (world.folder / "link").symlink_to(tmp_path / "private")
    assert "leads out of the workspace" in refusal(world.folder, world.url)
    assert world.store.contents(world.url) == {"a": b"a"}
    world.transfer(f"{world.closed}/read", world.folder / "b", "--nodes", "gpu-1", "--json").report()


@pytest.mark.root
@pytest.mark.skipif(os.geteuid() != 0, reason="only root can ask as another user")
def test_only_owners_can_start_jobs(world: World) -> None:
    folder = world.fleet.nodes["desk"].folder
    for path in (folder.parent, folder, folder / "agent.sock"):
        path.chmod(0o777)
    os.seteuid(65534)
    try:
        line = AgentRpc(folder)
    finally:
        os.seteuid(0)
        folder.chmod(0o700)
    with pytest.raises(EndpointError, match="only the agent's user and root"):
        line.ask("order", order={"source": str(world.folder), "destination": world.url, "nodes": ["gpu-1"]})
    assert line.ask("allow", size=10, url=world.url) == {"size": 10, "rate": 0}
    line.close()


def test_artifacts_are_transferred_by_name_and_directories_as_archives(world: World, tmp_path: Path) -> None:
    fill(tmp_path, {"a.pt": LARGE["large"][: 17 * MIB], "b.pt": b"b", "step-1/weights": b"w"})
    for name in ("a.pt", "b.pt", "step-1"):
        world.fleet.spore("desk", "put", str(tmp_path / name), "--kind", "model")
        durable(world.fleet, "gpu-1", f"model/{name}")
    assert (
        world.transfer("--artifacts", "model/*", world.url, "--nodes", "gpu-*", "--json").report()["moved_files"] == 3
    )
    found = world.store.contents(f"{world.url}/model")
    with tarfile.open(fileobj=io.BytesIO(found.pop("step-1.tar"))) as archive:
        assert [member.size for member in archive if member.name.endswith("weights")] == [1]
    assert found == {"a.pt": LARGE["large"][: 17 * MIB], "b.pt": b"b"}
    assert "3 there already" in world.transfer("--artifacts", "model/*", world.url).ended().stdout


def test_a_dry_run_shows_the_cost_and_the_cheaper_node(world: World) -> None:
    fill(world.folder, {"a": bytes(10**7), "b": bytes(10**7)})
    said = world.transfer(world.folder, world.url, "--nodes", "gpu-*", "--dry-run").ended().stdout
    assert said.splitlines()[-2:] == ["its egress would cost 0.70", "gpu-1 would do it for 0.40: --nodes gpu-1"]
    assert world.transfer(world.folder, world.url, "--dry-run", "--json").report()["cost"] == pytest.approx(1.8)
    assert world.store.gate.uploaded_bytes(world.url) == 0


@pytest.mark.slow(cases=["nodes1"])
@pytest.mark.parametrize("nodes", [(), ("--nodes", "desk")])
def test_uploads_respect_the_egress_limit_of_their_node(world: World, nodes: tuple[str, ...]) -> None:
    world.fleet.ask("desk", "limit", rate="1")
    try:
        report = world.transfer(
            fill(world.folder, {"a": bytes(10**6), "b": bytes(10**6)}), world.url, *nodes, "--json"
        ).report()
    finally:
        world.fleet.ask("desk", "limit", rate="default")
    assert report["benchmark_results"][0]["duration_ms"] > 1_500  # a busy machine can only make the upload slower


def test_ctrl_c_stops_the_job_on_all_nodes(world: World) -> None:
    reached, released = held(world, lambda asked: asked.method == "PUT")
    command = world.transfer(fill(world.folder, FILES), world.url, "--nodes", "gpu-1", "--streams", 1, "--json")
    assert reached.wait(GENEROUS_SECONDS)
    assert workers_of(world.fleet, "gpu-1")
    command.process.send_signal(signal.SIGINT)
    assert command.report(1)["failed_messages"] == ["it was stopped"]
    world.fleet.until(lambda: not workers_of(world.fleet, "gpu-1"), "the worker has ended", GENEROUS_SECONDS)
    released.set()
    assert len(world.store.contents(world.url)) <= 4
