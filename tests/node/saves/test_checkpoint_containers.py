"""Tests that the formats of saves are recognized by their content, and that no cut-off file passes as whole."""

import io
import os
import pickle
import struct
import zipfile
from collections.abc import Callable, Iterator
from pathlib import Path
from random import Random
from unittest import mock

import numpy as np
import pytest

from node.saves.containers import State, state_of
from node.saves.names import may_be_save
from tests.support.programs.checkpoints import STATE, safetensors

Check = Callable[..., State | None]


@pytest.fixture
def check(tmp_path: Path) -> Iterator[Check]:
    fd = os.open(tmp_path / "save", os.O_RDWR | os.O_CREAT)

    def state(content: bytes, name: str = "any") -> State | None:
        os.pwrite(fd, content, 0)
        os.ftruncate(fd, len(content))
        return state_of(fd, len(content), name)

    yield state
    os.close(fd)


def written(write: Callable[[io.BytesIO], object]) -> bytes:
    write(buffer := io.BytesIO())
    return buffer.getvalue()


def nested_zip(file: io.BytesIO) -> None:
    """Stable-Baselines3 stores the zips of `torch.save` in a zip."""
    with zipfile.ZipFile(file, "w") as archive:
        archive.writestr("policy.pth", STATE)
        archive.writestr("optimizer.pth", STATE)
        archive.comment = b"a comment moves the end record"


def hdf5(version: int, is_open: bool = False, end: int = 200) -> bytes:
    """Return 200 bytes that begin with a superblock as h5py 3 writes it."""
    if version == 0:
        fields = struct.pack("<5x2BxHHI2Q", 8, 8, 4, 16, is_open, 0, 2**64 - 1)
    else:
        fields = struct.pack("<4B2Q", version, 8, 8, is_open, 0, 2**64 - 1)
    return (b"\x89HDF\r\n\x1a\n" + fields + struct.pack("<Q", end)).ljust(200, b"\0")


DOTS = {"names": [f"layer.{number}." for number in range(30)], "weights": b"." * 100}  # "." also ends a pickle
WHOLE = {
    "torch": STATE,
    "nested zip": written(nested_zip),
    "npz": written(lambda file: np.savez(file, weights=np.ones(9))),
    "npy": written(lambda file: np.save(file, np.ones((3, 4)))),
    "npy of text": written(lambda file: np.save(file, np.array(["abc", "d"]))),
    "npy of objects": written(lambda file: np.save(file, np.array([DOTS]))),
    "safetensors": safetensors({"w": 50}),
    "HDF5 0": hdf5(0),
    "HDF5 3": hdf5(3),
    "Parquet": b"PAR1\x15" + bytes(40) + struct.pack("<I", 20) + b"PAR1",
    **{f"pickle {protocol}": pickle.dumps(DOTS, protocol) for protocol in range(2, 6)},
}


@pytest.mark.parametrize("name", WHOLE)
def test_a_file_is_whole_only_with_its_last_byte(check: Check, name: str) -> None:
    content = WHOLE[name]
    assert check(content) is State.WHOLE
    for length in range(10, len(content)):
        assert check(content[:length]) is State.CUT, length


def archive_of(tensor: bytes, is_zip64: bool) -> bytes:
    """Return a zip with one member. `torch.save` adds the zip64 records to every archive."""
    buffer = io.BytesIO()
    with mock.patch("zipfile.ZIP_FILECOUNT_LIMIT", 0 if is_zip64 else 9), zipfile.ZipFile(buffer, "w") as archive:
        archive.writestr("archive/data/0", tensor)
    assert (b"PK\x06\x07" in buffer.getvalue()) == is_zip64
    return buffer.getvalue()


@pytest.mark.parametrize("is_zip64", [False, True])
@pytest.mark.parametrize("tensor_bytes", [10, 100_000])
def test_a_shard_of_many_archives_is_cut_off_only_inside_one(check: Check, is_zip64: bool, tensor_bytes: int) -> None:
    archive = archive_of(bytes(tensor_bytes), is_zip64)
    shard = archive * 3
    assert check(shard) is check(archive * 2) is State.UNKNOWN
    for missing_bytes in (1, 21, 22, 60, len(archive) // 2, len(archive) - 5, len(archive) - 1):
        assert check(shard[:-missing_bytes]) is State.CUT, missing_bytes


def test_a_large_pickle_is_checked_by_its_frames_or_its_last_byte(check: Check) -> None:
    state = [b"." * 70_000, *map(str, range(30_000))]
    assert check(pickle.dumps(state, 4)) is State.WHOLE
    assert check(pickle.dumps(state, 4)[:50_000]) is State.CUT
    assert check(pickle.dumps(state, 2)) is State.UNKNOWN
    assert check(pickle.dumps(state, 2)[:-1]) is State.CUT


@pytest.mark.costly
def test_other_data_may_follow_a_pickle(check: Check) -> None:
    for protocol in (2, 4):
        first = pickle.dumps(DOTS, protocol)
        assert check(first * 2) is State.WHOLE
        assert check(first + first[:-5]) is State.CUT
        for byte in range(256):
            assert check(first + bytes([byte]) + b"raw tensors") is State.UNKNOWN, byte


def test_an_hdf5_file_says_whether_it_was_closed(check: Check) -> None:
    assert check(hdf5(3, is_open=True)) is check(hdf5(0, is_open=True, end=96)) is State.UNCLOSED
    assert check(hdf5(0, is_open=True)) is State.UNKNOWN


def test_the_name_counts_only_for_a_file_without_a_signature(check: Check) -> None:
    assert (check(b"", "model.keras"), check(b"PK", "model.keras")) == (State.EMPTY, State.CUT)
    assert check(b"", "DONE") is check(b"text", "model.keras") is check(b"PAR1 is text", "notes") is None


@pytest.mark.costly
def test_damaged_files_raise_nothing(check: Check) -> None:
    chance = Random(1)
    for _ in range(3_000):
        content = bytearray(chance.choice(list(WHOLE.values())))
        for _ in range(chance.randint(1, 6)):
            at = chance.randrange(len(content))
            content[at : at + chance.randint(1, 8)] = chance.choice([b"\xff" * 8, b"\0", chance.randbytes(3)])
        check(bytes(content), chance.choice(["a.pkl", "a.safetensors", "a"]))


def test_a_general_format_is_a_save_only_under_a_models_name() -> None:
    saves = "a.keras a.pth.tar a.weights.h5 state.pkl ppo_cartpole.zip params_5.npz checkpoint models/forest.joblib"
    others = "00017.npy step_17.npz model.parquet model_predictions.npy hidden_states.h5 images.zip model.py vocab.pkl"
    assert list(filter(may_be_save, (saves + " " + others).split())) == saves.split()
