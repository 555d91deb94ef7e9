"""Tests the format checks of checkpoint files, including malformed and hostile input."""

import pickle
from collections import OrderedDict, deque
from contextlib import suppress
from io import BytesIO
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from node.saves import pickles
from node.saves.formats import (
    DamagedError,
    damage_of,
    has_exit_record,
    parse_json,
    read_ranks,
    read_shards,
)
from node.saves.pickles import answer
from tests.support.programs.checkpoints import (
    EXIT,
    REAL_METADATA,
    lacks,
    safetensors,
    saved,
    wandb_log,
    write_checkpoint,
)


def test_files_written_by_torch_are_parsed(tmp_path: Path) -> None:
    (tmp_path / ".metadata").write_bytes(REAL_METADATA)
    assert read_shards(tmp_path / ".metadata") == {"__0_0.distcp": 1577, "__1_0.distcp": 1577}


@pytest.mark.main
@pytest.mark.slow(cases=["time"])
@pytest.mark.system
@pytest.mark.parametrize(
    "content",
    [
        b"\x80\x04" + b"}" * (24 << 20),  # empty dictionaries, which take 64 times their bytes in the file
        b"\x80\x04}" + b")" + 60 * b"2\x86" + b"Ns.",  # a key that hashes 2**60 tuples
        b"\x80\x04" + b"\x8f" * (8 << 20),  # eight million sets
    ],
    ids=["memory", "time", "many"],
)
def test_a_pickle_that_exceeds_the_resource_limits_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, content: bytes
) -> None:
    reader = Path(pickles.__file__).read_text()
    assert "CPU_SECONDS_MAX = 60" in reader
    (tmp_path / "impatient.py").write_text(reader.replace("CPU_SECONDS_MAX = 60", "CPU_SECONDS_MAX = 2"))
    monkeypatch.setattr(pickles, "__file__", str(tmp_path / "impatient.py"))
    folder = write_checkpoint(tmp_path, "torch.distributed.checkpoint")
    (folder / ".metadata").write_bytes(content)
    assert lacks(folder) == ".metadata needs more than 1 GiB of memory or 60 seconds to be read"


@pytest.mark.parametrize(("limit", "gib"), [("max", 10), (8 << 30, 2), (1 << 62, 10), (1 << 30, 1)])
def test_reading_a_large_index_takes_at_most_a_quarter_of_a_containers_memory(tmp_path, monkeypatch, limit, gib):
    (tmp_path / "memory.max").write_text(f"{limit}\n")
    monkeypatch.setattr(pickles, "CONTAINER_LIMIT_FILES", (tmp_path / "absent", tmp_path / "memory.max"))
    monkeypatch.setattr(pickles.os, "sysconf", lambda name: 1 << 20)  # a machine with 1 TiB
    with (tmp_path / ".metadata").open("w+b") as index:
        index.truncate(10 * pickles.UNIT_BYTES)
        assert pickles.limits_for(index)[0] == gib << 30


def test_an_index_that_ends_like_a_split_zip_archive_is_damaged(tmp_path: Path) -> None:
    locator_of_two_disks = b"PK\x06\x07" + bytes(12) + (2).to_bytes(4, "little")
    (tmp_path / ".metadata").write_bytes(locator_of_two_disks + b"PK\x05\x06" + bytes(18))
    with pytest.raises(DamagedError):
        read_shards(tmp_path / ".metadata")


def test_nothing_that_a_pickle_names_runs(tmp_path: Path) -> None:
    call = b"\x80\x04cos\nsystem\n(V" + f"touch {tmp_path}/ran".encode() + b"\ntR."
    assert answer(BytesIO(call)) == '{"shards": {}}'
    assert not (tmp_path / "ran").exists()


@pytest.mark.costly
@pytest.mark.parametrize(
    ("content", "count"),
    [
        ({"optimizer_state_dict": {"partition_count": 8}}, 8),
        ({"optimizer_state_dict": {"partition_count": [4, 8]}}, 8),
        ({"optimizer_state_dict": {"partition_count": "many"}}, 0),
        ({"optimizer_state_dict": [8]}, 0),
        ([8], 0),
    ],
)
def test_optimizer_partition_counts_are_read(tmp_path: Path, content: object, count: int) -> None:
    (tmp_path / "a.pt").write_bytes(saved(content))
    assert read_ranks(tmp_path / "a.pt") == (count, 0)


@pytest.mark.parametrize("before", [0, 100, *range(32_735, 32_757), 70_000, 200_000])
def test_the_exit_of_a_run_is_found_at_the_end_of_its_log(tmp_path: Path, before: int) -> None:
    """The block boundary may fall anywhere, and data inside another record must not look like an exit record."""
    inside = EXIT * (before // len(EXIT)) + bytes(before % len(EXIT))
    other = bytes([0x12, before & 0x7F | 0x80, before >> 7 & 0x7F | 0x80, before >> 14]) + inside
    for records, ended in (((other, EXIT, b"\x08\x47"), True), ((other, b"\x08\x46"), False)):
        log = wandb_log(*records)
        (tmp_path / "log").write_bytes(log)
        assert has_exit_record(tmp_path / "log", len(log)) is ended


@pytest.mark.parametrize("ending", ["pt", "pth", "ckpt", "bin"])
def test_a_pre_zip_torch_file_is_accepted(tmp_path: Path, ending: str) -> None:
    path = tmp_path / f"a.{ending}"
    path.write_bytes(b"\x80\x02\x8a\nl\xfc\x9cF\xf9 j\xa8P\x19.")  # how torch.save began before 1.6
    assert damage_of(path, path.stat().st_size) == ""


@pytest.mark.parametrize("tensors", [5, 5_000])
def test_a_pre_zip_torch_file_is_not_cut_off_however_many_tensors_it_has(tmp_path: Path, tensors: int) -> None:
    keys = {f"layer{number}.weight": number for number in range(tensors)}
    header = b"".join(pickle.dumps(each, protocol=2) for each in (0x1950A86A20F9469CFC6C, 1001, {}, keys, [*keys]))
    path = tmp_path / "a.pth"
    path.write_bytes(header + bytes(64 * tensors))
    assert damage_of(path, path.stat().st_size) == ""


quick = settings(max_examples=100, deadline=None, derandomize=True)


@pytest.mark.costly
@quick
@given(st.dictionaries(st.text(max_size=5), st.integers(0, 50), max_size=4), st.data())
def test_a_truncated_safetensors_file_is_damaged(
    tmp_path_factory: pytest.TempPathFactory, tensors: dict[str, int], data: st.DataObject
) -> None:
    path = tmp_path_factory.getbasetemp() / "cut.safetensors"
    whole = safetensors({f"t{name}": size for name, size in tensors.items()})
    path.write_bytes(whole)
    assert damage_of(path, len(whole)) == ""
    length = data.draw(st.integers(0, len(whole) - 1))
    path.write_bytes(whole[:length])
    assert damage_of(path, length) != ""


@pytest.mark.costly
@quick
@given(st.integers(0, len(REAL_METADATA) - 1))
def test_truncated_metadata_is_damaged(length: int) -> None:
    assert answer(BytesIO(REAL_METADATA[:length])) == "null"


@pytest.mark.costly
@quick
@given(st.binary(max_size=200), st.sampled_from([b"", b"\x80\x04", b"PK\x03\x04", b":W&B\xe1\xbe\x00", b"{"]))
def test_random_bytes_raise_only_damaged_errors(
    tmp_path_factory: pytest.TempPathFactory, tail: bytes, start: bytes
) -> None:
    content = start + tail
    with suppress(DamagedError):
        parse_json(content)
    answer(BytesIO(content))
    path = tmp_path_factory.getbasetemp() / "random"
    for ending in (".safetensors", ".pt"):
        path.with_suffix(ending).write_bytes(content)
        damage_of(path.with_suffix(ending), len(content))
    if content.startswith(b":W&B"):
        has_exit_record(path.with_suffix(".pt"), len(content))


class _StorageInfo:
    def __init__(self, relative_path: str) -> None:
        self.relative_path, self.offset, self.length = relative_path, 3, 4


def test_shards_are_found_inside_containers_of_unknown_classes() -> None:
    content = pickle.dumps([OrderedDict(key=_StorageInfo("a")), deque([_StorageInfo("b")])])
    assert pickles.shards(content) == {"a": 7, "b": 7}
