"""Speculative uploads in the blob store and the core: verification, disk space and the choice of receivers."""

import asyncio
import errno
import os
import sqlite3
import time
from collections.abc import Callable
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest

from node.agent.transfers.speculative_upload import SpeculativeUploader, is_switched_on
from node.config.errors import ConfigError
from node.ingest.root.incoming_puts import PUT_BYTES_MIN, IncomingPut
from node.ingest.root.open_files import SIZE_BYTES_MIN, GrowingFile, Sighting, sightings
from node.peers.content.client import Job
from node.peers.content.speculative_receiver import FORWARD, FORWARDED_PATH, GUESS, KEEP, NAME, SpeculativeReceiver
from node.peers.content.speculative_receiver import ORIGIN as ORIGIN_HEADER
from node.peers.content.speculative_sender import SpeculativeSender, _Sent
from node.peers.content.throttle import Throttle
from node.peers.content.upload_frames import FrameWriter
from protocol.chunks import CHUNK_BYTES, chunk_digest
from protocol.fleet import MIB, Kind
from protocol.links.chain import Chain
from protocol.replication.speculative import LEASE_SECONDS, WASTE_BYTES_MAX, Waste, rank_alias, receivers
from protocol.values import STAND_IN, OfferItem, Record
from storage.blobstore.disk_space import DiskLimits, DiskUsage
from storage.blobstore.speculative import ORIGINS_MAX
from storage.files import FileLayer
from tests.support.components.bulk_world import GENEROUS_SECONDS, Node, World
from tests.support.core import cores
from tests.support.disks.blobstores import Bench, chunks_of, hashed, record_of, some_bytes

CONTENT = some_bytes(6 * CHUNK_BYTES + 1234)
RECORD = record_of(CONTENT)
ORIGIN = RECORD.origin
MEMBER = SimpleNamespace(identity=SimpleNamespace(facts=SimpleNamespace(scope=None)))  # not a guest


def guess(bench: Bench, content: bytes = CONTENT, origin: str = ORIGIN, number: int = 1) -> None:
    bench.blobstore.speculative_uploads.begin(origin, number)
    for index in range(len(content) // CHUNK_BYTES):
        bench.blobstore.speculative_uploads.write(
            origin, number, index, content[index * CHUNK_BYTES : (index + 1) * CHUNK_BYTES]
        )


def fetched(bench: Bench, content: bytes = CONTENT, record: Record = RECORD, early: tuple[int, ...] = ()) -> list[int]:
    """Fetch and publish the artifact. Return the chunks that had to be downloaded after its chunk list."""
    assert bench.blobstore.reserve(1, [OfferItem(record)]).refused == ("",)
    partial, chunks = bench.blobstore.partial(record), chunks_of(content)
    partial.set_leaves(hashed(content)[2])
    for index in early:
        partial.write_chunk(index, chunks[index])
    partial.fill()
    missing = [index for run in partial.missing() for index in range(run.first, run.first + run.count)]
    for index in missing:
        partial.write_chunk(index, chunks[index])
    partial.close()
    assert not bench.publish(record).failed
    assert (bench.root / "models/best.pth").read_bytes() == content
    return missing


def test_only_the_tail_and_rewritten_chunks_are_fetched(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    guess(bench, b"no header yet" + CONTENT[13:])
    assert fetched(bench) == [0, 6]
    assert (bench.staged(), bench.blobstore.speculative_uploads.size_bytes) == ([], 0)


@pytest.mark.parametrize("seed", range(12))
def test_the_final_bytes_are_published_after_any_later_writes(tmp_path: Path, seed: int) -> None:
    bench, random, final = Bench(tmp_path), Random(seed), bytearray(CONTENT)
    guess(bench)
    for _ in range(random.randrange(3)):
        final[random.randrange(len(final))] ^= 1
    if random.random() < 0.3:
        final[2 * MIB : 3 * MIB] = bytes(MIB)
    content = bytes(final[: random.randrange(4 * MIB, 7 * MIB)]) + some_bytes(random.choice((0, 2 * MIB)), seed + 2)
    fetched(bench, content, record_of(content), early=tuple(random.sample(range(4), random.randrange(3))))


def test_chunks_downloaded_before_the_speculative_data_is_adopted_are_kept(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    guess(bench)
    assert fetched(bench, early=(6,)) == []


def test_speculative_data_of_another_file_or_origin_is_not_used(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    guess(bench, CONTENT[:MIB] + some_bytes(4 * MIB, 2))
    guess(bench, origin="other")
    assert fetched(bench) == list(range(7))
    assert (
        bench.blobstore.speculative_uploads.keep(ORIGIN, [1])
        == bench.blobstore.speculative_uploads.keep("other", [1])
        == [1]
    )


@pytest.mark.parametrize("call", ["fdatasync", "fsync", "rename", "ftruncate"])
def test_speculative_data_is_ignored_after_a_disk_error(tmp_path: Path, call: str) -> None:
    files = FileLayer()
    bench, real = Bench(tmp_path, files), getattr(files, call)
    guess(bench)

    def failing(target: int | Path, *more: object) -> object:
        if "draft-" in (os.readlink(f"/proc/self/fd/{target}") if isinstance(target, int) else target.name):
            raise OSError(errno.EIO, "Input/output error")
        return real(target, *more)

    setattr(files, call, failing)
    assert fetched(bench) == list(range(7))
    assert bench.staged() == []


def test_speculative_data_is_dropped_when_unlisted_expired_or_at_startup(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    speculative_uploads = bench.blobstore.speculative_uploads
    for number in (1, 2):
        guess(bench, number=number)
    assert speculative_uploads.keep(ORIGIN, [2, 3]) == [2]
    speculative_uploads.expire()
    assert (len(bench.staged()), speculative_uploads.are_overdue()) == (1, False)
    speculative_uploads.clock = lambda: time.monotonic() + LEASE_SECONDS + 1
    assert speculative_uploads.are_overdue()
    speculative_uploads.expire()
    assert (bench.staged(), speculative_uploads.size_bytes) == ([], 0)
    guess(bench)
    Bench(tmp_path).blobstore.sweep()
    assert bench.staged() == []


def test_the_number_of_speculating_origins_is_bounded(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    for number in range(ORIGINS_MAX + 3):
        bench.blobstore.speculative_uploads.begin(f"n{number}", 1)
    assert len(bench.staged()) == ORIGINS_MAX


def small_disk(tmp_path: Path, limits: DiskLimits, **more: Any) -> Bench:
    """Return a bench with a 100 MiB disk, on which only staging uses space."""

    def usage() -> DiskUsage:
        used_bytes = sum(path.stat().st_size for path in tmp_path.rglob("staging/*/*"))
        return DiskUsage(used_bytes, 100 * MIB - used_bytes)

    return Bench(tmp_path, usage=usage, limits=limits, **more)


TWENTY_MIB: list[tuple[DiskLimits, dict[str, Any]]] = [
    (DiskLimits(cap_percent=20, min_free_bytes=0), {}),
    (DiskLimits(cap_percent=99, min_free_bytes=74 * MIB), {}),
    (DiskLimits(min_free_bytes=0, max_bytes=20 * MIB), {}),
    (DiskLimits(min_free_bytes=0), {"staging_bytes_max": 20 * MIB}),
]


@pytest.mark.parametrize(("limits", "more"), TWENTY_MIB)
def test_speculative_data_never_takes_space_from_regular_transfers(
    tmp_path: Path, limits: DiskLimits, more: dict[str, Any]
) -> None:
    bench = small_disk(tmp_path, limits, **more)
    guess(bench)
    assert bench.blobstore.speculative_uploads.size_bytes == 6 * MIB
    assert bench.blobstore.reserve(1, [OfferItem(record_of(bytes(19 * MIB)))]).refused == ("",)
    assert bench.blobstore.speculative_uploads.size_bytes == 0


@pytest.mark.parametrize(("limits", "more"), TWENTY_MIB)
def test_speculative_data_is_dropped_if_its_artifact_would_not_fit(
    tmp_path: Path, limits: DiskLimits, more: dict[str, Any]
) -> None:
    bench = small_disk(tmp_path, limits, **more)
    guess(bench, CONTENT * 2)
    assert bench.staged() == []


def test_an_origin_whose_speculative_data_goes_unused_is_rejected_for_a_while(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The origin cannot detect the waste, because its file became an artifact with exactly those chunks."""
    monkeypatch.setattr("protocol.replication.speculative.WASTE_BYTES_MAX", 5 * MIB)
    bench, now_seconds = small_disk(tmp_path, DiskLimits(min_free_bytes=0), staging_bytes_max=20 * MIB), 0.0
    speculative_uploads = bench.blobstore.speculative_uploads
    speculative_uploads.clock = lambda: now_seconds
    guess(bench)
    fetched(bench)
    guess(bench, number=2)
    assert speculative_uploads.keep(ORIGIN, [2]) == [2]  # used data does not count as waste
    speculative_uploads.drop_all()
    for origin in (ORIGIN, "other"):
        speculative_uploads.begin(origin, 3)
    assert (speculative_uploads.keep(ORIGIN, [3]), speculative_uploads.keep("other", [3])) == ([], [3])
    now_seconds += 60
    speculative_uploads.begin(ORIGIN, 4)
    assert speculative_uploads.keep(ORIGIN, [4]) == [4]


def test_a_local_put_reclaims_the_space_of_speculative_data(tmp_path: Path) -> None:
    bench = small_disk(tmp_path, DiskLimits(min_free_bytes=10 * MIB))
    guess(bench)
    bench.space.require_local(88 * MIB)
    assert bench.staged() == []


# The origin


FIVE = ("beta", "gamma", "delta", "epsilon", "zeta")


def receivers_of(origin: cores.Bench, name: str) -> list[str]:
    kind = origin.core.ctx.kind(name)
    assert kind is not None
    return sorted(receivers(origin.core.ctx, origin.core.members, kind, name))


@pytest.mark.parametrize("number", range(1, 5))
def test_speculative_receivers_are_offered_the_artifact_and_others_do_not_fetch_it(number: int) -> None:
    alpha, name = cores.Bench().boot().connect(*FIVE), f"npz/training/{number}.npz"
    guessed, meta = receivers_of(alpha, name), ((STAND_IN, rank_alias(name)),)
    assert len(guessed) == 2
    effects = alpha.done(alpha.put(name, number, meta=meta))
    assert sorted(peer for peer, _ in cores.offers(effects)) == guessed
    (record,) = alpha.core.ctx.versions(name)
    for node in FIVE:
        other = cores.Bench(node).boot().connect("alpha", *(each for each in FIVE if each != node)).has(record)
        assert other.core.inbound.policy.places_here(record) is (node in guessed)


def test_only_selected_nodes_get_speculative_uploads() -> None:
    alpha = cores.Bench().boot().connect("beta").connect("gamma", excluded=True).connect("delta", accepting=False)
    assert receivers_of(alpha, "model/x") == ["beta"]


def test_waste_suspends_speculative_uploads_for_a_while() -> None:
    waste = Waste()
    waste.add(WASTE_BYTES_MAX - 1, 1e6)
    assert waste.allows_more(1e6)
    waste.add(2 * WASTE_BYTES_MAX, 1e6)
    assert [waste.allows_more(1e6 + hours * 3600) for hours in (0, 1.9, 2.1)] == [False, False, True]


def test_speculative_uploads_of_a_repeatedly_rewritten_file_are_limited(tmp_path: Path) -> None:
    blobstore, fleet = Bench(tmp_path).blobstore, cores.fleet()
    context: Any = SimpleNamespace(
        env={}, contexts=MEMBER, node="alpha", fleet=fleet, blobstore=blobstore, store=blobstore.store
    )
    guessing, sent_chunks = SpeculativeUploader(context), 0
    for _ in range(20):
        for size_bytes in (20 * MIB, 300 * MIB):
            asyncio.run(guessing.update_files([Sighting("x.pth", "x.pth", (1, 1), size_bytes)], {"x.pth": "model"}))
        for file in guessing.files.values():
            file.leaves, file.sent = dict.fromkeys(range(300), b""), dict.fromkeys(range(300), 1)
            sent_chunks += 300
    assert sent_chunks == 1200


@pytest.mark.costly
def test_a_save_similar_to_the_previous_one_is_not_sent_speculatively(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    context: Any = SimpleNamespace(
        env={}, contexts=MEMBER, node="alpha", fleet=cores.fleet(), blobstore=bench.blobstore, store=bench.store
    )
    guessing, nudged = SpeculativeUploader(context), bytearray(CONTENT * 3)
    nudged[::100] = bytes(len(nudged[::100]))
    for step, content in enumerate((CONTENT * 3, bytes(nudged), CONTENT[::-1] * 3)):
        path = f"models/step-{step}.pth"
        bench.write(path, content)
        for found in ([], sightings(bench.root, [path], [])):
            asyncio.run(guessing.update_files(found, {path: "model"}))
    assert [file.barred for file in guessing.files.values()] == [False, True, False]
    names = [file.name for file in guessing.files.values()]
    ranks = [guessing.finished(name, b"d" * 32, [b"1" * 32, b"2" * 32]) for name in names]
    assert ranks == [(), ((STAND_IN, rank_alias(names[1])),), ()]  # the receivers of the previous save of this name


def looking(bench: Bench) -> tuple[SpeculativeUploader, Callable[..., list[GrowingFile]]]:
    """Return an uploader, and a function that scans one path and returns the unfinished files."""
    manifest = SimpleNamespace(versions=lambda name: [])
    context: Any = SimpleNamespace(
        env={},
        contexts=MEMBER,
        node="alpha",
        fleet=cores.fleet(),
        blobstore=bench.blobstore,
        store=bench.store,
        manifest=manifest,
    )
    guessing = SpeculativeUploader(context)

    def look(top: str, kind: str = "model") -> list[GrowingFile]:
        found = sightings(bench.root, *(([], [top]) if (bench.root / top).is_dir() else ([top], [])))
        asyncio.run(guessing.update_files(found, {top: kind}))
        return [file for file in guessing.files.values() if file.in_sight]

    return guessing, look


@pytest.mark.costly
def test_a_preallocated_file_is_sent_as_far_as_it_is_filled(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    _, look = looking(bench)
    bench.write("models/x.pth", b"")
    look("models/x.pth")
    with (bench.root / "models/x.pth").open("wb", buffering=0) as file:
        file.truncate(1 << 30)
        assert look("models/x.pth") == []
        for mib in (20, 40):
            file.write((CONTENT * 4)[: 20 * MIB])
            (guessed,) = look("models/x.pth")
            assert mib - 3 <= guessed.settled <= mib
            assert guessed.grown_seconds == guessed.seen_seconds


def test_a_growing_file_is_sent_whole_if_its_block_count_lags(tmp_path: Path) -> None:
    guessing, _ = looking(Bench(tmp_path))
    for size_bytes in (20 * MIB, 30 * MIB, 40 * MIB, 40 * MIB):
        asyncio.run(
            guessing.update_files([Sighting("x.pth", "x.pth", (1, 1), size_bytes, size_bytes)], {"x.pth": "model"})
        )
    assert [file.settled for file in guessing.files.values()] == [40]


def test_a_put_is_followed_even_if_it_pauses_before_the_first_poll(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    guessing, _ = looking(bench)
    with guessing.puts.listed(IncomingPut("model/x", "model", [bench.write("draft", CONTENT * 4)])):
        kinds = guessing.puts.kinds()
        asyncio.run(guessing.update_files(guessing.puts.sightings(bench.root, list(kinds)), kinds))
    assert [(file.name, file.settled) for file in guessing.files.values()] == [("model/x", 21)]


@pytest.mark.parametrize("why_not", ["", "small", "from the first scan", "has a version"])
def test_only_a_large_new_file_is_listed_while_it_is_hashed(tmp_path: Path, why_not: str) -> None:
    guessing, _ = looking(Bench(tmp_path))
    guessing.open_receiver()
    context: Any = guessing._context
    watcher = SimpleNamespace(provenance=SimpleNamespace(old=["models/x.pth"] * (why_not == "from the first scan")))
    context.ingestor = SimpleNamespace(watcher=watcher, writing=asyncio.Event())
    context.loop = SimpleNamespace(call_soon_threadsafe=lambda call, *arguments: call(*arguments))
    context.call_from_thread = context.loop.call_soon_threadsafe
    context.manifest.versions = lambda name: [RECORD] * (why_not == "has a version")
    with guessing.while_hashed("models/x.pth", PUT_BYTES_MIN - (why_not == "small")):
        assert ("models/x.pth" in guessing.hashed, context.ingestor.writing.is_set()) == (not why_not, not why_not)
    assert guessing.hashed == {}


@pytest.mark.parametrize("ends_early", [False, True])
def test_a_complete_file_is_followed_only_if_it_is_still_being_hashed(tmp_path: Path, ends_early: bool) -> None:
    bench = Bench(tmp_path)
    guessing, look = looking(bench)
    bench.write("models/x.pth", CONTENT * 4)
    assert look("models/x.pth") == []
    guessing.hashed["models/x.pth"] = "model"
    if ends_early:
        bench.blobstore.some_chunks = lambda count: guessing.hashed.clear() or frozenset()
    assert [file.settled for file in look("models/x.pth")] == ([] if ends_early else [24])


@pytest.mark.costly
def test_shards_under_temporary_names_are_compared_with_their_last_save(tmp_path: Path) -> None:
    bench, barred = Bench(tmp_path), []
    _, look = looking(bench)
    for step in (1, 2):
        folder = f"checkpoints/checkpoint-{step}"
        bench.write(f"{folder}/config.json", b"{}")
        look(folder, "checkpoint")
        for shard, content in enumerate((CONTENT, CONTENT[::-1])):
            head = (10).to_bytes(8, "little") + b'{"w%d": {}}' % shard
            bench.write(f"{folder}/.tmp{'ab'[shard] * 3}{'xyz'[step] * 3}", head + bytes([step]) + content * 3)
            barred.append(look(folder, "checkpoint")[-1].barred)
    assert barred == [False, False, True, True]


def test_a_file_that_changes_kind_is_no_longer_sent_to_the_old_receivers(tmp_path: Path) -> None:
    """The kind changes by a rename, or when ext4 gives a new file the previous file's inode."""
    bench = Bench(tmp_path)
    _, look = looking(bench)
    look("models/x.pth")
    bench.write("models/x.pth", CONTENT * 3)
    assert [file.kind.name for file in look("models/x.pth")] == ["model"]
    (bench.root / "models").rename(bench.root / "checkpoints")
    with (bench.root / "checkpoints/x.pth").open("ab") as file:
        file.write(CONTENT)
    assert [file.kind.name for file in look("checkpoints/x.pth", "checkpoint")] == ["checkpoint"]


def followed(root: Path, path: str, held: frozenset[bytes] = frozenset()) -> GrowingFile:
    (seen,) = sightings(root, [path], [])
    return GrowingFile(1, root, seen, path, Kind("model"), held, 0.0, 0.0)


def test_zero_chunks_and_chunks_already_stored_are_skipped(tmp_path: Path) -> None:
    (tmp_path / "x.pth").write_bytes(CONTENT[: 3 * MIB] + bytes(SIZE_BYTES_MIN))
    chunks, view = chunks_of(CONTENT), memoryview(bytearray(CHUNK_BYTES))
    file = followed(tmp_path, "x.pth", frozenset({chunk_digest(chunks[1])}))
    assert [file.read(index, view) for index in range(5)] == [True, False, True, False, False]
    assert file.account({chunk_digest(chunks[0])}) == (MIB, MIB)


def test_another_file_under_the_same_name_is_not_read(tmp_path: Path) -> None:
    for name in ("x.pth", "secret"):
        (tmp_path / name).write_bytes(CONTENT * 3)
    file = followed(tmp_path, "x.pth")
    (tmp_path / "secret").rename(tmp_path / "x.pth")
    assert not file.read(0, memoryview(bytearray(CHUNK_BYTES)))


@pytest.mark.costly
def test_links_logs_and_databases_are_not_sent_speculatively(tmp_path: Path) -> None:
    folder = tmp_path / "step-1"
    folder.mkdir()
    for name in ("../secret", "train.log", "weights.bin"):
        (folder / name).write_bytes(CONTENT * 3)
    (folder / "link.bin").symlink_to(tmp_path / "secret")
    (folder / "up").symlink_to(tmp_path)
    database = sqlite3.connect(folder / "games")
    database.executescript(f"PRAGMA journal_mode=WAL; CREATE TABLE t AS SELECT randomblob({SIZE_BYTES_MIN})")
    assert [seen.path for seen in sightings(tmp_path, [], ["step-1"])] == ["step-1/weights.bin"]
    database.close()
    between_commits = followed(tmp_path, "step-1/games")
    assert not between_commits.read(3, memoryview(bytearray(CHUNK_BYTES)))
    assert between_commits.settled == 0


def test_speculative_uploads_pause_during_regular_traffic() -> None:
    class Busy(Throttle):
        """Reports new regular traffic at each of the next checks."""

        looks = 0

        def __getattribute__(self, name: str) -> Any:
            if name == "regular_bytes" and self.looks:
                self.looks -= 1
                return self.looks + 1
            return super().__getattribute__(name)

    throttle = Busy()
    pace = SpeculativeSender("b", None, throttle)._pace()  # type: ignore[arg-type]
    throttle.looks = 3
    assert pace(1000) == 1000
    assert (throttle.looks, throttle.sent_bytes, throttle.regular_bytes) == (0, 1000, 0)


def test_a_request_ends_as_soon_as_its_receiver_is_deselected(tmp_path: Path) -> None:
    (tmp_path / "x.pth").write_bytes(CONTENT * 3)
    lane, due = SpeculativeSender("b", None, Throttle()), _Sent(followed(tmp_path, "x.pth"))  # type: ignore[arg-type]
    lane._wanted = (due.file,)
    frames: Any = SimpleNamespace(chunk=lambda _, size: memoryview(bytearray(size)), keep=lambda: lane.want(()))
    lane._send_chunks(frames, due)
    assert due.chunks == 1


def test_the_switch_accepts_common_spellings() -> None:
    said = ("", " ", "true", "False", " OFF", "0")
    assert [is_switched_on({"SPORE_GUESSES": each}) for each in said] == [True] * 3 + [False] * 3
    with pytest.raises(ConfigError, match="SPORE_GUESSES"):
        is_switched_on({"SPORE_GUESSES": "sometimes"})


def test_nothing_is_polled_until_a_file_is_written_or_speculative_data_arrives(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.agent.transfers.speculative_upload.IDLE_SECONDS", 0)
    monkeypatch.setattr("node.agent.transfers.speculative_upload.POLL_SHARE", 0)
    blobstore, ingestor = Bench(tmp_path).blobstore, SimpleNamespace(writing=asyncio.Event(), watcher=None)
    core = cores.Bench().boot().core
    context: Any = SimpleNamespace(
        env={},
        contexts=MEMBER,
        node="alpha",
        blobstore=blobstore,
        store=blobstore.store,
        ingestor=ingestor,
        core=core,
        fleet=core.ctx.fleet,
    )
    guessing, looks = SpeculativeUploader(context), list[None]()
    monkeypatch.setattr(guessing, "_steer", lambda: looks.append(None))

    async def counted() -> int:
        looks.clear()
        for _ in range(50):
            await asyncio.sleep(0)
        return len(looks)

    async def follow() -> None:
        context.loop, task = asyncio.get_running_loop(), asyncio.create_task(guessing._follow())
        context.call_from_thread = context.loop.call_soon_threadsafe
        assert [await counted(), await counted()] == [1, 0]
        ingestor.writing.set()
        assert [await counted(), await counted()] == [1, 0]
        guessing._take(ORIGIN, 1, "model")
        assert await counted() > 1  # its lease is being checked
        blobstore.speculative_uploads.drop_all()
        assert [await counted() <= 1, await counted()] == [True, 0]
        task.cancel()

    asyncio.run(follow())


# Forwarding


def test_receivers_form_a_chain_that_closes_its_gaps() -> None:
    chain = Chain()
    chain.followers = ("f", "g")
    for node in ("g", "f", "c", "b", "d"):
        chain.join(node)

    def routes() -> tuple[list[str], str]:
        nodes = [node for node in ("c", "b", "d", "f", "g") if not chain.has_left(node)]
        return [node for node in nodes if chain.is_direct(node)], "".join(map(chain.successor, nodes))

    assert routes() == (["c"], "bdfg")
    chain.leave("b")
    assert routes() == (["c"], "dfg")
    chain.cut("c", "d")
    chain.cut("d", "f")
    assert routes() == (["c", "d"], "g")  # the origin does not pay for a follower


class Relay:
    """A receiver of speculative uploads that forwards them as the agent does."""

    def __init__(self, node: Node) -> None:
        self.node, self.staging = node, node.blobs.blobstore.speculative_uploads
        self.receiver = SpeculativeReceiver(
            node.blobs.blobstore, lambda *told: self.staging.begin(*told[:2]), self.steer
        )
        self.lanes: list[SpeculativeSender] = []
        node.server.speculative_uploads = self.receiver.answer

    def steer(self) -> None:
        for file in self.receiver.forwarded():
            self.lanes.append(SpeculativeSender(file.successor, self.node.connections, self.node.throttle, file.origin))
            self.lanes[-1].want((file,))


@pytest.mark.costly
@pytest.mark.parametrize("reachable", [True, False])
def test_the_origin_sends_once_unless_its_receivers_cannot_reach_each_other(
    world: World, a: Node, tmp_path: Path, reachable: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.peers.content.speculative_sender.RENEW_SECONDS", 0.1)
    monkeypatch.setattr("node.peers.content.speculative_sender.BUSY_SECONDS", 0.01)
    (tmp_path / "x.pth").write_bytes(CONTENT * 3)
    file, relays = followed(tmp_path, "x.pth"), [Relay(world.node(name)) for name in "bc"]
    for relay in () if reachable else relays:
        relay.node.addresses.clear()
    lanes = [SpeculativeSender(name, a.connections, a.throttle) for name in "bc"]

    def until(true: Callable[[], object]) -> None:
        deadline = time.monotonic() + GENEROUS_SECONDS
        while not true():
            assert time.monotonic() < deadline
            time.sleep(0.01)

    try:
        file.in_sight = False
        for lane in lanes:
            lane.want((file,))
        until(lambda: any(map(file.chain.successor, "bc")) and all(lane._sent[file].begun for lane in lanes))
        file.in_sight = True
        until(lambda: all(relay.staging.size_bytes == 18 * MIB for relay in relays))
        assert a.throttle.sent_bytes // MIB == (18 if reachable else 36)
        view = memoryview(bytearray(MIB))
        assert all(relay.staging.read("a", 1, 5, view) and view == CONTENT[5 * MIB : 6 * MIB] for relay in relays)
    finally:
        for lane in (*lanes, *(lane for relay in relays for lane in relay.lanes)):
            lane.stop()


def test_a_forwarding_node_can_neither_start_nor_end_nor_redirect_uploads(world: World, a: Node) -> None:
    relay = Relay(world.node("b"))
    relay.staging.begin("origin", 1)
    connection = a.connections.take("b", job := Job())
    headers = {ORIGIN_HEADER: "origin", KEEP: "2", GUESS: "2", NAME: "model/x", FORWARD: "1=a,2=a"}
    connection.send_request("POST", FORWARDED_PATH, {"Transfer-Encoding": "chunked", **headers})
    FrameWriter(connection.stream).end()
    status = connection.read_response(GENEROUS_SECONDS).status
    a.connections.drop(connection, job)
    assert (status, relay.staging.reached("origin", 1), relay.staging.reached("origin", 2)) == (200, 0, None)
    assert relay.receiver.forwarded() == []


def test_a_chunk_that_arrives_from_two_nodes_is_stored_once(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    guess(bench)
    guess(bench)
    assert bench.blobstore.speculative_uploads.size_bytes == 6 * MIB
    assert fetched(bench) == [6]
