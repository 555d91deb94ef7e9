"""Tests speculative uploads on real agents: chunks sent before a file is closed, and cleanup if it never is."""

import mmap
import os
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import BinaryIO

import pytest

from node.cli.demo.local_fleet import LocalFleet
from node.config import HOSTS_FILE_NAME
from node.ingest.root.open_files import SIZE_BYTES_MIN
from protocol.fleet import MIB
from tests.support.clusters.agents import (
    GENEROUS_SECONDS,
    HOSTS,
    durable,
    holders,
    holds,
    logged,
    running,
    signalled,
    started,
    stopped,
    written,
)

pytestmark = pytest.mark.system

FIVE = {name: {"provider": name} for name in "abcde"}


@pytest.fixture(scope="module")
def fleet() -> Iterator[LocalFleet]:
    with running(FIVE, min_copies=2) as made:
        yield made


def speculative_sizes(fleet: LocalFleet, node: str) -> list[int]:
    """Return the sizes of the speculative temp files in a node's staging directory."""
    sizes = []
    for path in (fleet.nodes[node].root / ".spore/staging").glob("*/draft-*"):
        with suppress(FileNotFoundError):
            sizes.append(path.stat().st_size)
    return sizes


def receivers(fleet: LocalFleet, size_bytes: int = MIB) -> set[str]:
    return {node for node in fleet.nodes if node != "a" and sum(speculative_sizes(fleet, node)) >= size_bytes}


def sent_bytes(fleet: LocalFleet) -> int:
    return sum(fleet.ask(name, "status")["sent_bytes"] for name, node in fleet.nodes.items() if node.running)


def begun(fleet: LocalFleet, path: str, content: bytes = b"") -> BinaryIO:
    target = fleet.nodes["a"].root / path
    target.parent.mkdir(parents=True, exist_ok=True)
    file = target.open("w+b", buffering=0)
    file.write(content or os.urandom(SIZE_BYTES_MIN))
    return file


def grow(fleet: LocalFleet, until: Callable[[], object], *files: BinaryIO) -> None:
    def grown() -> object:
        for file in files:
            file.write(os.urandom(10_000))
        time.sleep(0.05)
        return until()

    fleet.until(grown, "the writer has written enough", GENEROUS_SECONDS)


def closed(file: BinaryIO) -> bytes:
    """Write the header last, as archive writers do, then close the file and return its content."""
    file.seek(0)
    file.write(b"header")
    file.seek(0)
    with file:
        return file.read()


def nothing_is_left(fleet: LocalFleet) -> None:
    fleet.until(
        lambda: not any(speculative_sizes(fleet, node) for node in fleet.nodes),
        "no speculative data is left",
        GENEROUS_SECONDS,
    )


@pytest.mark.main
def test_after_the_close_only_the_header_and_the_tail_are_sent_to_the_speculative_receivers(fleet: LocalFleet) -> None:
    at_first = fleet.ask("a", "status")["sent_bytes"]
    file = begun(fleet, "training/set.npz")
    grow(fleet, lambda: len(receivers(fleet, SIZE_BYTES_MIN)) == 2, file)
    assert fleet.where("a", "npz/training/set.npz") is None
    assert fleet.ask("a", "status")["sent_bytes"] - at_first < 1.1 * file.tell()  # one receiver forwards to the other
    ahead, before = receivers(fleet), sent_bytes(fleet)
    content = closed(file)
    durable(fleet, "a", "npz/training/set.npz")
    assert holders(fleet, "a", "npz/training/set.npz") == {"a", *ahead}
    assert sent_bytes(fleet) - before < len(content)  # two full uploads would be twice this size
    for node in ahead:
        holds(fleet, node, "training/set.npz", content)
    logged(fleet, "a", "sent_ahead", "npz/training/set.npz")
    nothing_is_left(fleet)


def test_the_shards_of_a_checkpoint_are_uploaded_before_it_is_renamed_into_place(fleet: LocalFleet) -> None:
    temp_file = fleet.nodes["a"].root / "checkpoints/run/tmp-checkpoint-5"
    written(fleet, "a", "checkpoints/run/tmp-checkpoint-5/training_args.bin", b"arguments")
    files = [begun(fleet, f"checkpoints/run/tmp-checkpoint-5/{name}") for name in ("a.weights", "z.weights")]
    grow(fleet, lambda: len(receivers(fleet, 2 * SIZE_BYTES_MIN)) == 2, *files)
    ahead, before = receivers(fleet), sent_bytes(fleet)
    contents = [closed(file) for file in files]
    (temp_file / "trainer_state.json").write_text('{"global_step": 5}')
    temp_file.rename(temp_file.with_name("checkpoint-5"))
    for node in ahead:
        holds(fleet, node, "checkpoints/run/checkpoint-5/a.weights", contents[0])
        holds(fleet, node, "checkpoints/run/checkpoint-5/z.weights", contents[1])
    assert sent_bytes(fleet) - before < sum(map(len, contents))
    nothing_is_left(fleet)


def test_a_preallocated_file_that_is_filled_through_mmap_is_uploaded_speculatively(fleet: LocalFleet) -> None:
    with begun(fleet, "training/mapped.npy", b"?") as file:
        file.truncate(4 * SIZE_BYTES_MIN)
        mapping = mmap.mmap(file.fileno(), 0)
    with mapping:

        def fill(size_bytes: int) -> int:
            return mapping.write(os.urandom(min(size_bytes, len(mapping) - mapping.tell())))

        fill(SIZE_BYTES_MIN + 2 * MIB)
        fleet.until(
            lambda: fill(MIB // 32) and len(receivers(fleet)) == 2,
            "the speculative upload has started",
            GENEROUS_SECONDS,
        )
        with stopped(fleet, "a"):  # on a busy machine, the agent could read chunks that are mapped but not yet filled
            fill(len(mapping))
        fleet.until(
            lambda: len(receivers(fleet, 60 * MIB)) == 2,
            "nearly all chunks were uploaded speculatively",
            GENEROUS_SECONDS,
        )
        ahead, before, content = receivers(fleet), sent_bytes(fleet), mapping[:]
    for node in ahead:
        holds(fleet, node, "training/mapped.npy", content)
    assert sent_bytes(fleet) - before < len(content) // 2
    nothing_is_left(fleet)


def test_a_model_is_forwarded_to_every_node_that_wants_it(fleet: LocalFleet) -> None:
    before = fleet.ask("a", "status")["sent_bytes"]
    file = begun(fleet, "models/everywhere.pth")
    grow(fleet, lambda: len(receivers(fleet, SIZE_BYTES_MIN)) == 4, file)
    assert fleet.ask("a", "status")["sent_bytes"] - before < 1.1 * file.tell()
    content = closed(file)
    for node in "bcde":
        holds(fleet, node, "models/everywhere.pth", content)
    nothing_is_left(fleet)


def test_a_node_that_stops_receiving_a_kind_drops_its_speculative_data_before_the_origin_knows() -> None:
    with running(min_copies=2) as fleet, begun(fleet, "models/big.pth") as file:
        grow(fleet, lambda: receivers(fleet) == {"b", "c"}, file)
        fleet.hosts = {**HOSTS, "c": {**HOSTS["c"], "receive": {"model": False}}}
        (fleet.nodes["c"].folder / HOSTS_FILE_NAME).write_text(fleet.hosts_file())
        signalled(fleet, "c", signal.SIGHUP)
        logged(fleet, "c", " reloaded: ")
        grow(fleet, lambda: receivers(fleet) == {"b"}, file)
        file.write(os.urandom(2 * MIB))  # the origin sends these to b, even if c has forwarded the earlier ones
        grow(fleet, lambda: receivers(fleet, SIZE_BYTES_MIN + 2 * MIB), file)


@pytest.mark.slow
def test_a_deleted_file_leaves_no_speculative_data_and_an_unwatched_one_is_never_sent(fleet: LocalFleet) -> None:
    others = [begun(fleet, path) for path in ("private/x.npz", "training/.x.npz.part", "training/x.tmp")]
    file = begun(fleet, "training/removed.npz")
    grow(fleet, lambda: len(receivers(fleet, SIZE_BYTES_MIN)) == 2, file, *others)
    assert sum(len(speculative_sizes(fleet, node)) for node in fleet.nodes) == 2
    for each in (file, *others):
        os.unlink(each.name)
        each.close()
    nothing_is_left(fleet)


def test_a_new_version_similar_to_the_old_one_is_not_uploaded_speculatively() -> None:
    with running(min_copies=2) as fleet:
        content = bytearray(os.urandom(2 * SIZE_BYTES_MIN))
        written(fleet, "a", "models/best.pth", bytes(content))
        durable(fleet, "a", "model/models/best.pth")
        content[::MIB] = bytes(byte ^ 1 for byte in content[::MIB])
        before = sent_bytes(fleet)
        os.unlink(fleet.nodes["a"].root / "models/best.pth")
        file = begun(fleet, "models/best.pth", bytes(content))
        grow(fleet, lambda: sent_bytes(fleet) - before >= 9 * MIB, file)
        nothing_is_left(fleet)
        assert sent_bytes(fleet) - before < 25 * MIB  # each sender offers at most eight chunks to detect the similarity
        holds(fleet, "b", "models/best.pth", closed(file))


def test_a_file_saved_in_place_is_uploaded_speculatively_although_no_scan_finds_it_open() -> None:
    with running(min_copies=2, auto_sync_interval_seconds=3600) as fleet:
        written(fleet, "a", "checkpoints/last.pt", os.urandom(SIZE_BYTES_MIN))
        durable(fleet, "a", "checkpoint/checkpoints/last.pt")
        nothing_is_left(fleet)
        file = begun(fleet, "checkpoints/last.pt")
        grow(fleet, lambda: len(receivers(fleet, SIZE_BYTES_MIN)) == 2, file)
        content = closed(file)
        for node in "bc":
            holds(fleet, node, "checkpoints/last.pt", content)


def test_killing_either_side_loses_no_data_and_leaves_no_temp_files() -> None:
    with running(min_copies=2) as fleet:
        file = begun(fleet, "models/big.pth")
        grow(fleet, lambda: len(receivers(fleet, SIZE_BYTES_MIN)) == 2, file)
        fleet.kill("b")
        fleet.kill("a")
        fleet.start("b")
        assert speculative_sizes(fleet, "b") == []
        content = closed(file)
        started(fleet, "a")
        for node in "bc":
            holds(fleet, node, "models/big.pth", content)
        nothing_is_left(fleet)


@pytest.mark.soak
def test_speculative_data_from_a_dead_origin_expires() -> None:
    with running(min_copies=2) as fleet, begun(fleet, "models/big.pth") as file:
        grow(fleet, lambda: len(receivers(fleet)) == 2, file)
        fleet.kill("a")
        nothing_is_left(fleet)


def test_nothing_is_sent_before_the_close_when_speculative_upload_is_disabled() -> None:
    with running(env={"SPORE_GUESSES": "false"}, min_copies=2) as fleet:
        file = begun(fleet, "models/big.pth")
        grow(fleet, lambda: file.tell() > SIZE_BYTES_MIN + 200_000, file)
        assert sent_bytes(fleet) < MIB
        holds(fleet, "b", "models/big.pth", closed(file))
