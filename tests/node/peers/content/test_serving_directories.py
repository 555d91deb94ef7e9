"""A peer serves a directory, also as deltas, at every step of receiving and publishing it."""

import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest

from protocol.chunks import chunk_count
from protocol.values import ChunkRange, Record
from storage.blobstore import folder_publication
from storage.blobstore.folder_publication import FolderPublisher
from storage.blobstore.publication import Publisher
from storage.blobstore.under_way import UnderWay
from tests.support.components.bulk_world import MIB, World, world_in
from tests.support.components.xor_deltas import NEW, OLD, SMALL, pull
from tests.support.disks.folders import bring, folder_name, read_folder, record_of, write_folder

pytestmark = pytest.mark.costly

FILES = {"config.json": b"{}" * 9_000, "model.safetensors": NEW, "z.txt": b"after the weights"}
PATHS = ("checkpoints/checkpoint-500/", "checkpoints/checkpoint-1000/")
PATIENCE_SECONDS = 30


class Chain:
    """Three nodes that hold an older checkpoint. Only the origin has the `new` one."""

    def __init__(self, world: World) -> None:
        self.origin, self.middle, self.last = map(world.node, "abc")
        origin = self.origin.blobs.bench
        old_name, new_name = (folder_name(f"checkpoint/{path[:-1]}") for path in PATHS)
        write_folder(origin.root / PATHS[0], {"config.json": b"{}", "model.safetensors": OLD})
        accepted = origin.blobstore.accept_folder(PATHS[0])
        for receiver in (self.middle.blobs.bench, self.last.blobs.bench):
            old = bring(origin, receiver, accepted, old_name)
            receiver.publish(old, PATHS[0])
            receiver.manifest.versions[old_name] = (old.digest,)
        write_folder(origin.root / PATHS[1], FILES)
        self.accepted = origin.blobstore.accept_folder(PATHS[1])
        origin.manifest.places[PATHS[1]] = self.accepted.place
        self.new: Record = record_of(self.accepted, new_name, hlc=2)

    def require_deltas(self) -> None:
        """Check the last node's copy, and that it came as deltas, except for the chunk with the listing."""
        assert self.last.blobs.bench.publish(self.new, PATHS[1]).failed == ()
        assert read_folder(self.last.blobs.bench.root / PATHS[1]) == FILES
        assert self.middle.throttle.sent_bytes < MIB + SMALL


@pytest.fixture
def chain(tmp_path: Path) -> Iterator[Chain]:
    with world_in(tmp_path) as world:
        yield Chain(world)


@contextmanager
def interrupted(owner: object, step: str, request: Callable[[], str]) -> Iterator[None]:
    """Make a request before a step. The step continues once the request has ended or waits for it."""
    original, wait_for = getattr(owner, step), UnderWay.wait_for
    may_continue = threading.Event()
    requests: list[Future[str]] = []

    def waiting(under_way: UnderWay, key: object) -> None:
        if key in under_way._keys:
            may_continue.set()
        wait_for(under_way, key)

    def request_first(*arguments: object) -> object:
        requests.append(thread.submit(request))
        requests[0].add_done_callback(lambda _: may_continue.set())
        assert may_continue.wait(PATIENCE_SECONDS)
        return original(*arguments)

    with ThreadPoolExecutor(1) as thread, pytest.MonkeyPatch.context() as patched:
        patched.setattr(UnderWay, "wait_for", waiting)
        patched.setattr(owner, step, request_first)
        yield
        assert [each.result() for each in requests] == [""]


@pytest.mark.parametrize(
    ("owner", "step"),
    [(FolderPublisher, "_sync"), (FolderPublisher, "_take"), (folder_publication, "rename_new_folder")],
    ids=["the weights have left staging", "staging is empty", "the location is recorded"],
)
def test_a_directory_is_served_during_its_publication(chain: Chain, owner: object, step: str) -> None:
    bench = chain.middle.blobs.bench
    assert pull(chain.middle, "a", chain.new) == ""
    with interrupted(owner, step, lambda: pull(chain.last, "b", chain.new)):
        assert bench.publish(chain.new, PATHS[1]).failed == ()
    chain.require_deltas()
    assert bench.withdrawn == []


def test_a_request_does_not_withdraw_a_file_that_is_about_to_get_its_path(chain: Chain) -> None:
    bench, record = chain.middle.blobs.bench, chain.origin.blobs.hold(NEW, "model/best.pth")
    assert pull(chain.middle, "a", record) == ""
    with interrupted(Publisher, "_take_free", lambda: pull(chain.last, "b", record)):
        assert bench.publish(record, "best.pth").failed == ()
    assert bench.withdrawn == []


def test_a_directory_that_was_pushed_is_served_as_deltas(chain: Chain) -> None:
    bring(chain.origin.blobs.bench, chain.middle.blobs.bench, chain.accepted, chain.new.name)
    assert pull(chain.last, "b", chain.new) == ""
    chain.require_deltas()


def test_a_request_that_comes_too_early_does_not_end_the_deltas(chain: Chain) -> None:
    listing = ChunkRange(chunk_count(chain.new.size) - 1, 1)
    assert pull(chain.last, "a", chain.new, listing) == ""
    assert "does not hold" in pull(chain.last, "b", chain.new, ChunkRange(2, 1))
    assert pull(chain.middle, "a", chain.new, listing) == ""
    assert "these bytes yet" in pull(chain.last, "b", chain.new, ChunkRange(2, 1))
    assert pull(chain.middle, "a", chain.new) == pull(chain.last, "b", chain.new) == ""
    chain.require_deltas()
