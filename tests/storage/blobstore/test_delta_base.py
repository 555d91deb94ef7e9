"""The choice of a delta base, and how long the previous save of a watched file is cached."""

import os
from collections.abc import Iterator
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path

import pytest

from protocol.effects import PrivateCopy
from protocol.values import Digest
from storage.blobstore import delta_base_cache
from storage.blobstore.blobs import whole
from storage.blobstore.delta_base import DeltaBases
from storage.blobstore.delta_base_cache import SAVING_SECONDS, UNUSED_SECONDS
from storage.blobstore.disk_space import DiskLimits, DiskUsage
from storage.manifest.lookups import NEAR_ROWS_MAX
from storage.manifest.manifest import Manifest
from tests.support.disks.blobstores import NO_LOOKUPS, Bench, some_bytes
from tests.support.disks.manifests import of, record, with_manifest

MIB = 1 << 20
PATH = "models/best.pth"
SAVES = [some_bytes(MIB + 1, seed) for seed in range(4)]

CHOICES = {
    "step-1000.pt": ["step-900.pt", "step-80.pt", "step-1100.pt", "!step-900.json", "!other-900.pt", "!step-9a.pt"],
    "epoch=10-step=900.ckpt": ["epoch=10-step=850.ckpt", "epoch=9-step=810.ckpt", "epoch=8-step=720.ckpt"],
    "checkpoint-1000/model-00002-of-00004.safetensors": [
        "checkpoint-500/model-00002-of-00004.safetensors",
        "!checkpoint-500/model-00001-of-00004.safetensors",
        "!checkpoint-1000/model-00001-of-00004.safetensors",
    ],
    "iter_0002000/mp_rank_01/model.pt": ["iter_0001000/mp_rank_01/model.pt", "!iter_0002000/mp_rank_00/model.pt"],
    "größe_[2]%": ["größe_[1]%", "!größe_1%"],
    "step-2": ["step-1", "!step-1/model.pt"],
    "best.pth": ["!last.pth"],
}


def chosen(folder: Path, name: str, others: list[str]) -> list[str]:
    names = {number.to_bytes(32): f"checkpoint/checkpoints/{other}" for number, other in enumerate([name, *others], 1)}
    found: list[Digest] = []

    async def body(manifest: Manifest) -> None:
        await manifest.apply([of(*(record(name, digest=digest) for digest, name in names.items()))])
        lookups = replace(
            NO_LOOKUPS,
            versions_of=manifest.thread_catalog.digests_of,
            numbered_near=manifest.thread_catalog.numbered_near,
        )
        found.extend(DeltaBases(lookups, lambda _: None, None).digests(f"checkpoint/checkpoints/{name}"))  # type: ignore[arg-type]

    with_manifest(folder, body)
    return [names[digest].removeprefix("checkpoint/checkpoints/") for digest in found]


@pytest.mark.parametrize("name", CHOICES)
def test_the_same_name_comes_first_then_the_nearest_of_its_series(tmp_path: Path, name: str) -> None:
    others = [other.removeprefix("!") for other in CHOICES[name]]
    assert chosen(tmp_path, name, others) == [name, *(other for other in CHOICES[name] if other[0] != "!")]


@pytest.mark.costly
@pytest.mark.parametrize("step", [5_000, 10_000])
def test_only_the_nearest_names_of_a_long_series_are_read(tmp_path: Path, step: int) -> None:
    found = chosen(tmp_path, f"step-{step}.pt", [f"step-{number}.pt" for number in range(10_000) if number != step])
    assert found[1] == f"step-{step - 1}.pt"
    assert len(found) <= 2 * NEAR_ROWS_MAX + 1


class Trainer:
    """Saves into a blob store and drops the private copies after replication, as the core does."""

    def __init__(self, folder: Path, **more: object) -> None:
        self.bench = Bench(folder, **more)  # type: ignore[arg-type]
        self.now_seconds = 0.0
        self.saves = self.bench.blobstore.delta_bases.saves
        self.saves.clock = lambda: self.now_seconds

    def save(self, content: bytes, rename: bool, path: str = PATH) -> Digest:
        self.bench.write(f"{path}.part" if rename else path, content).rename(self.bench.root / path)
        accepted = self.bench.blobstore.accept_file(path)
        self.bench.manifest.recorded.add(accepted.digest)
        if isinstance(accepted.source, PrivateCopy):
            self.bench.blobstore.unpin(accepted.source.place)
        self.bench.blobstore.unlink_held(accepted.source.place.path)  # type: ignore[union-attr]
        return accepted.digest

    def has(self, digest: Digest) -> bytes | None:
        blob = self.saves.open(digest)
        if blob is None:
            return None
        with closing(blob):
            return whole(blob)

    def spent(self, after_seconds: float = 0.0) -> int:
        """Count the deleted files that use space only because this process has them open."""
        self.now_seconds += after_seconds
        self.saves.tidy()
        count = 0
        for fd in os.listdir("/proc/self/fd"):
            with suppress(OSError):
                ours = os.readlink(f"/proc/self/fd/{fd}").startswith(f"{self.bench.root}/")
                count += ours and not os.fstat(int(fd)).st_nlink
        return count


@pytest.fixture
def trainer(tmp_path: Path) -> Iterator[Trainer]:
    made = Trainer(tmp_path)
    yield made
    made.bench.blobstore.close()
    assert (made.spent(), bool(made.saves)) == (0, False)


def test_a_file_replaced_by_rename_is_cached_only_while_it_is_requested(trainer: Trainer) -> None:
    first = trainer.save(SAVES[0], rename=True)
    assert trainer.spent(10 * SAVING_SECONDS) == 0
    trainer.save(SAVES[1], rename=True)
    for _ in range(3):
        assert (trainer.spent(UNUSED_SECONDS - 1), trainer.has(first)) == (1, SAVES[0])
    assert (trainer.spent(UNUSED_SECONDS), trainer.has(first)) == (0, None)


def test_the_private_copy_is_cached_once_a_file_was_overwritten_in_place(trainer: Trainer) -> None:
    first = trainer.save(SAVES[0], rename=False)
    assert trainer.save(SAVES[0], rename=False) == first
    assert trainer.spent() == 0
    second = trainer.save(SAVES[1], rename=False)
    assert (trainer.has(first), trainer.spent(10 * SAVING_SECONDS)) == (None, 1)
    trainer.save(SAVES[2], rename=False)
    assert (trainer.has(second), trainer.spent()) == (SAVES[1], 2)
    trainer.save(SAVES[3], rename=False)
    assert (trainer.spent(), trainer.spent(UNUSED_SECONDS)) == (2, 1)


@pytest.mark.parametrize("rename", [True, False])
def test_ingesting_the_same_content_again_keeps_its_base(trainer: Trainer, rename: bool) -> None:
    digests = [trainer.save(content, rename) for content in SAVES]
    spent = trainer.spent()
    trainer.save(SAVES[-1], rename)
    assert (trainer.spent(), trainer.has(digests[-2])) == (spent, SAVES[-2])


def test_no_copy_is_made_beyond_copy_max(tmp_path: Path) -> None:
    trainer = Trainer(tmp_path, copy_max_bytes=MIB)
    with closing(trainer.bench.blobstore), pytest.MonkeyPatch.context() as patched:
        patched.setattr("storage.blobstore.ingest.try_reflink", lambda *_: False)
        digests = [trainer.save(content, rename=False) for content in SAVES]
        assert (trainer.spent(), trainer.has(digests[-2])) == (0, None)


@pytest.mark.parametrize("rename", [True, False])
@pytest.mark.parametrize("why", ["it was removed", "one version is kept", "never accepted"])
def test_the_cache_keeps_nothing_that_retention_or_the_user_dropped(trainer: Trainer, rename: bool, why: str) -> None:
    digests = [trainer.save(content, rename) for content in SAVES]
    assert trainer.spent()
    if why == "it was removed":
        (trainer.bench.root / PATH).unlink()
    elif why == "one version is kept":
        trainer.bench.manifest.recorded.difference_update(digests[:-1])
    elif why == "never accepted":
        trainer.bench.write("other", b"other").rename(trainer.bench.root / PATH)
    assert trainer.spent(SAVING_SECONDS * (why == "never accepted")) == 0


def test_only_a_few_files_of_weights_are_kept_open(trainer: Trainer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(delta_base_cache, "PATHS_MAX", 2)
    for path in ("a.pt", "b.PTH", "c.safetensors", "games.db"):
        first = trainer.save(path.encode() + SAVES[0], True, path)
        trainer.save(SAVES[1], True, path)
        assert (trainer.has(first) is None) is (path == "games.db")
    assert trainer.spent() == 2


def test_nothing_is_kept_open_in_a_shared_root(tmp_path: Path) -> None:
    trainer = Trainer(tmp_path, shared=True)
    trainer.save(SAVES[0], rename=True)
    assert not trainer.saves


@pytest.mark.parametrize("asked", ["whether there is an emergency", "for a copy of another node", "for a put"])
def test_a_cached_save_is_dropped_before_it_affects_a_space_decision(tmp_path: Path, asked: str) -> None:
    """Otherwise replicas would be evicted, and unreplicated files dropped, to make space for the cache."""
    others_bytes = 0

    def usage() -> DiskUsage:
        used_bytes = others_bytes + (30 * MIB if trainer.has(first) else 0)
        return DiskUsage(used_bytes, 100 * MIB - used_bytes)

    first, trainer = b"", Trainer(tmp_path, usage=usage, limits=DiskLimits(cap_percent=70, min_free_bytes=10 * MIB))
    with closing(trainer.bench.blobstore):
        first, space = trainer.save(SAVES[0], rename=True), trainer.bench.space
        trainer.save(SAVES[1], rename=True)
        assert space.state().used_bytes == 30 * MIB
        if asked == "for a put":
            space.require_local(70 * MIB)
        elif asked == "for a copy of another node":
            assert space.reserve(1, bytes(32), 50 * MIB) == ""
        else:
            others_bytes = 65 * MIB
            assert space.state().excess_bytes == 0
