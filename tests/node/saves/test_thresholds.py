"""Has a case on the far side of the byte, count and time limits of `node/saves`, with their real values.

`test_size_limits.py` has the limits that are too large for that, and lowers them.
"""

import io
import json
import os
import pickle
import struct
import threading
import time
import zipfile
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

from node.saves import (
    attempts,
    checkpoints,
    containers,
    fingerprints,
    formats,
    frameworks,
    growth,
    namesakes,
    proofs,
    unclosed,
)
from node.saves.containers import State, state_of
from node.saves.frameworks import Checkpoint
from node.saves.inspection import RECENT_NS
from node.saves.private_directory import LABEL_CHARACTERS_MAX, private_directory
from protocol.chunks import CHUNK_BYTES
from protocol.shares.records import Job
from protocol.values import Digest
from storage.archive.tree import read_tree
from tests.support.disks.folders import write_folder
from tests.support.disks.trees import write
from tests.support.programs.checkpoints import (
    SHARDED,
    STATE,
    WEIGHTS,
    lacks,
    metadata,
    set_back,
    write_checkpoint,
)


def state(content: bytes, name: str = "any") -> State | None:
    return state_of(content, len(content), name)


def damage(path: Path) -> str:
    return formats.damage_of(path, path.stat().st_size)


def inspected(folder: Path) -> checkpoints.Inspection:
    framework = checkpoints.framework_at(str(folder.parent), folder.name)
    assert framework is not None
    return checkpoints.inspect(folder, framework)


# Formats


def test_a_safetensors_header_beyond_the_formats_limit_is_not_read(tmp_path: Path) -> None:
    length = containers.SAFETENSORS_HEADER_MAX + 1
    path = write(tmp_path / "model.safetensors", struct.pack("<Q", length) + b'{"')
    os.truncate(path, 8 + length)
    assert damage(path) == State.GARBLED.value


def test_tensors_beyond_four_gib_are_whole(tmp_path: Path) -> None:
    count = 5 << 30
    header = json.dumps({"w": {"dtype": "U8", "shape": [count], "data_offsets": [0, count]}}).encode()
    weights = write(tmp_path / "model.safetensors", struct.pack("<Q", len(header)) + header)
    os.truncate(weights, 8 + len(header) + count)
    np.lib.format.open_memmap(tmp_path / "model.npy", "w+", "u1", (count,))
    with open(tmp_path / "model.pt", "wb") as file, zipfile.ZipFile(file, "w") as archive:
        archive.writestr("archive/data.pkl", b"first")
        archive.start_dir = count  # leaves a hole in place of a large member
        archive.writestr("archive/data/0", b"last")
    for path in tmp_path.iterdir():
        assert path.stat().st_size > count
        with path.open("rb") as file:
            assert state_of(file.fileno(), path.stat().st_size, path.name) is State.WHOLE, path
        os.truncate(path, path.stat().st_size - 1)
        assert damage(path) == State.CUT.value, path


def test_a_zip_may_have_the_longest_comment() -> None:
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w") as archive:
        archive.writestr("data", bytes(2 * containers.ZIP_HEAD_BYTES))
        archive.comment = b"c" * 0xFFFF
    assert state(buffer.getvalue()) is State.WHOLE
    assert state(buffer.getvalue()[:-1]) is State.CUT


@pytest.mark.parametrize("archives", [1, 3])
def test_more_data_than_a_comment_may_follow_a_zip(archives: int) -> None:
    assert state(STATE * archives + bytes(2 * containers.ZIP_HEAD_BYTES)) is State.UNKNOWN


def test_more_data_than_a_comment_may_follow_a_large_zip() -> None:
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w") as archive:
        archive.writestr("data", bytes(2 * containers.ZIP_HEAD_BYTES))
    assert state(buffer.getvalue() + bytes(2 * containers.ZIP_HEAD_BYTES)) is State.UNKNOWN


def test_an_npy_file_with_a_long_header_is_not_called_cut_off() -> None:
    rows = np.zeros(2, [(f"column_{number:0200}", "f4") for number in range(400)])
    buffer = io.BytesIO()
    np.lib.format.write_array(buffer, rows, version=(2, 0))
    content = buffer.getvalue()
    assert len(content) - rows.nbytes > 1 << 16
    assert state(content) is State.UNKNOWN
    assert state(content[: 1 << 16]) is State.CUT


def test_a_pickle_with_more_frames_than_are_read_is_judged_by_its_last_byte(tmp_path: Path) -> None:
    frame_bytes = 64 << 10
    with open(tmp_path / "state.pkl", "wb") as file:
        file.write(b"\x80\x04")
        for _ in range(containers.OPCODES_MAX + 1):
            file.write(b"\x95" + struct.pack("<Q", frame_bytes))
            file.seek(frame_bytes, os.SEEK_CUR)
        file.write(b"N.")
    assert damage(tmp_path / "state.pkl") == ""
    os.truncate(tmp_path / "state.pkl", containers.OPCODES_MAX * (frame_bytes + 9) + 100)
    assert damage(tmp_path / "state.pkl") == State.CUT.value


def test_a_pickle_that_ends_with_a_full_frame_is_not_called_whole() -> None:
    """The pickler writes a frame at a time, so a kill ends the file after one. 46 is also the opcode STOP."""
    writes: list[bytes] = []
    pickle.dump([46] * 100_000, SimpleNamespace(write=writes.append), 4)
    assert writes[0].endswith(pickle.STOP)
    assert state(writes[0]) is State.UNKNOWN
    assert state(b"".join(writes)) is State.WHOLE


def test_a_pickle_may_name_a_class_in_a_long_line() -> None:
    content = b"\x80\x02cmodels\n" + b"B" * 2_000 + b"\n)\x81."
    assert state(content) is State.UNKNOWN
    assert state(content[:-1]) is State.CUT


@pytest.mark.parametrize("padding", range(1, 17))
def test_the_first_array_of_joblib_may_come_late(padding: int) -> None:
    words = pickle.dumps("word" * 2_000, 2)[2:-1]
    wrapper = b"cjoblib.numpy_pickle\nNumpyArrayWrapper\n)\x81"
    content = b"\x80\x02]" + words + wrapper + bytes([padding]) + b"\xff" * padding + b"B" * 100 + b"e."
    assert content.index(b"joblib") > 4096
    assert state(content) is State.UNKNOWN
    assert state(content[:-50]) is State.CUT


@pytest.mark.parametrize("elements", [640, 0x420280, 0x2E0280])
def test_the_tensors_of_an_old_torch_file_are_not_taken_for_a_pickle(elements: int) -> None:
    """Each tensor begins with its number of elements, and the bytes of these numbers begin like a pickle."""
    parts = [pickle.dumps(each, 2) for each in (0x1950A86A20F9469CFC6C, 1001, {}, {"w": 1}, ["0"])]
    pickles = b"".join(parts)
    assert state(pickles + struct.pack("<Q", elements) + b"B" * 100) is State.UNKNOWN
    assert state(pickles) is State.UNKNOWN
    assert state(pickles[:-2]) is State.CUT


# Directories


@pytest.mark.parametrize("offset", [-5, 5])
def test_megatrons_common_state_is_found_anywhere_in_a_long_index(tmp_path: Path, offset: int) -> None:
    index = bytes(formats.SEARCH_BYTES + offset) + b"common_state/shard_0_1"
    assert lacks(write_folder(tmp_path / "iter_0000100", SHARDED | {".metadata": index})) == "metadata.json is missing"


def test_a_json_file_that_is_too_long_to_parse_is_named(tmp_path: Path) -> None:
    folder = write_checkpoint(tmp_path, "save_pretrained")
    os.truncate(folder / "model.safetensors.index.json", formats.PARSED_BYTES_MAX + 1)
    assert lacks(folder).startswith("model.safetensors.index.json is longer than")


def test_a_long_file_with_the_name_of_a_tracker_is_not_one(tmp_path: Path) -> None:
    folder = write_folder(tmp_path / "global_step_100", {"actor/model_world_size_1_rank_0.pt": STATE})
    write(tmp_path / "latest_checkpointed_iteration.txt", "50".ljust(4096))
    assert lacks(folder)
    write(tmp_path / "latest_checkpointed_iteration.txt", "50".ljust(4097))
    assert not lacks(folder)


@pytest.mark.costly
def test_all_files_count_in_a_directory_with_more_names_than_identify_it(tmp_path: Path) -> None:
    shards = {f"__0_{number}.distcp": bytes(20) for number in range(frameworks.NAMES_MAX + 100)}
    folder = write_folder(tmp_path / "latest", shards | {".metadata": metadata(dict.fromkeys(shards, 20))})
    assert inspected(folder).lacks == ""
    unlisted = min(shards.keys() - checkpoints.first_names(str(tmp_path), "latest"))
    os.truncate(folder / unlisted, 19)
    assert inspected(folder).lacks == f"{unlisted} is cut off"


@pytest.mark.costly
@pytest.mark.parametrize(("beyond_ns", "is_whole"), [(0, True), (1_000_000, False)])
def test_a_shard_may_be_newer_than_its_index_by_the_skew_of_clocks(
    tmp_path: Path, beyond_ns: int, is_whole: bool
) -> None:
    folder = write_folder(tmp_path / "step-5", SHARDED)
    written_ns = (folder / ".metadata").stat().st_mtime_ns + frameworks.CLOCKS_DIFFER_NS + beyond_ns
    os.utime(folder / "__1_0.distcp", ns=(written_ns, written_ns))
    assert (not lacks(folder)) == is_whole


@pytest.mark.parametrize(("beyond_seconds", "has_writer"), [(-5, True), (5, False)])
def test_an_open_file_that_is_much_older_than_the_save_does_not_delay_it(
    tmp_path: Path, beyond_seconds: int, has_writer: bool
) -> None:
    folder = write_folder(tmp_path / "step-5", {"buffer.dat": b"rows"})
    set_back(folder, RECENT_NS / 1e9 + beyond_seconds)
    write(folder / "model.pt", STATE)
    with open(folder / "buffer.dat", "ab"):
        assert inspected(folder).has_writer == has_writer


@pytest.mark.costly
def test_a_series_may_have_more_saves_than_are_compared(tmp_path: Path) -> None:
    files = {"model.safetensors": WEIGHTS, "training_args.bin": STATE}
    for step in range(namesakes.SIBLINGS_MAX + 20):
        write_folder(tmp_path / f"checkpoint-{step}", files | {"trainer_state.json": b'{"global_step": %d}' % step})
    assert inspected(tmp_path / "checkpoint-7").lacks == ""
    cut = inspected(write_folder(tmp_path / "checkpoint-999", files))
    assert (cut.lacks, cut.is_unconfirmed) == ("trainer_state.json is missing", False)


def test_a_name_that_states_too_many_ranks_proves_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(proofs, "RANKS_MAX", 100)  # a million names take seconds
    folder = write_folder(tmp_path / "step-5", {f"model_world_size_{10**15}_rank_0.pt": STATE})
    proof = proofs.proof_of(Checkpoint(folder, read_tree(folder)), Job("job", 0, 2, (0,), 2))
    assert proof.listed != proof.present


@pytest.mark.costly
def test_a_changed_file_is_noticed_when_the_cache_of_hashes_overflows(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fingerprints, "CACHED_MAX", 2)  # the real number of large files takes 10 GB
    folder = write_folder(tmp_path / "step-5", {f"{number}.pt": bytes([number]) * CHUNK_BYTES for number in range(5)})
    digest = Digest(bytes(32))
    layout = SimpleNamespace(contents=[0] * 5)
    trees = SimpleNamespace(folder=tmp_path, store=SimpleNamespace(node="a"), saved_layout=lambda *_: layout)
    recorded = fingerprints.Fingerprints(trees)
    recorded.record(digest, folder, read_tree(folder), ())
    assert recorded.confirm(digest, folder, read_tree(folder))
    write(folder / "4.pt", bytes(CHUNK_BYTES))
    assert not recorded.confirm(digest, folder, read_tree(folder))


# The records of a run


@pytest.mark.parametrize(
    ("start", "row", "is_usable"),
    [(b"", b'{"row": "%s"}\n', True), (b"[\n", b'"%s",\n', False), (b'{"rate": 1}\n', b"\0%s", False)],
    ids=["rows", "cut document", "binary"],
)
def test_a_long_file_of_a_killed_writer_is_judged_by_its_start(
    tmp_path: Path, start: bytes, row: bytes, is_usable: bool
) -> None:
    write(tmp_path / "out.data", start + row % (b"x" * 1024) * (checkpoints.TEXT_BYTES_MAX // 1000))
    assert checkpoints.is_usable_without_close(str(tmp_path), "out.data") == is_usable


@pytest.mark.costly
def test_the_oldest_and_newest_lines_of_a_long_record_of_unclosed_files_count(tmp_path: Path) -> None:
    long_path = "/".join(["d" * 250] * 8)
    write_folder(tmp_path, {long_path: b"x", "old.bin": b"half", "model.bin": b"half"})
    unclosed.record_unclosed(str(tmp_path), ["old.bin"])
    for _ in range(unclosed.COMPACT_BYTES_MIN // len(long_path) + 1):
        unclosed.record_unclosed(str(tmp_path), [long_path], unclosed.Mark.LAST)
    unclosed.record_unclosed(str(tmp_path), ["model.bin"])
    found = unclosed.UnclosedFiles.read(str(tmp_path))
    assert (list(found.mtimes_ns), found.marks) == (["old.bin", "model.bin"], {long_path: unclosed.Mark.LAST})
    assert unclosed._record_of(str(tmp_path)).stat().st_size < unclosed.COMPACT_BYTES_MIN / 2


def test_only_the_oldest_records_of_attempts_are_deleted(tmp_path: Path) -> None:
    for number in range(attempts.RECORDS_MAX + 5):
        os.utime(write(tmp_path / attempts.FOLDER / str(number), b"1"), (number, number))
    with attempts.recording(tmp_path, "run", tmp_path):
        pass
    kept = os.listdir(tmp_path / attempts.FOLDER)
    assert len(kept) == attempts.RECORDS_MAX
    assert {"5", "6"}.intersection(kept) == {"6"}
    assert attempts.last_attempt(tmp_path, "run", tmp_path) is not None


def test_a_hung_record_does_not_keep_an_attempt_from_ending(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(attempts, "END_SECONDS", 0.01)
    mount_answers = threading.Event()
    began = time.monotonic()
    with attempts.repeating(lambda: None, 600, lambda: mount_answers.wait(600)):
        pass
    mount_answers.set()
    assert time.monotonic() - began < 300


def test_directories_with_the_longest_names_have_their_own_private_directories(tmp_path: Path) -> None:
    roots = [tmp_path / ("\N{GRINNING FACE}" * (LABEL_CHARACTERS_MAX + 3) + last) for last in "ab"]
    for root in roots:
        root.mkdir()
    places = {private_directory(root, tmp_path / "data") for root in roots}
    assert len(places) == 2
    for place in places:
        place.mkdir(parents=True, exist_ok=True)


def observe(logs: growth.GrowingLogs, path: Path, name: str) -> None:
    with path.open("rb") as file:
        logs.observe(file.fileno(), name, path.stat())


@pytest.mark.parametrize("edited_at", [None, 0, -2])
def test_a_log_that_is_longer_than_its_samples_is_compared_at_both_ends(tmp_path: Path, edited_at: int | None) -> None:
    logs, rows = growth.GrowingLogs(), bytearray(b"a row\n" * growth.SAMPLE_BYTES)
    observe(logs, path := write(tmp_path / "rows", bytes(rows)), "rows")
    if edited_at is not None:
        rows[edited_at] = ord("!")
    path.write_bytes(rows + b"a row\n")
    observe(logs, path, "rows")
    assert ("rows" in logs) == (edited_at is None)


@pytest.mark.parametrize("word", ["model", "samples", "xqzvkwp"])
@pytest.mark.parametrize(("ending", "is_log"), [(".dat", True), ("", True), (".pkl", False), (".pt", False)])
def test_the_extension_decides_whether_growing_text_is_a_log(
    tmp_path: Path, word: str, ending: str, is_log: bool
) -> None:
    logs = growth.GrowingLogs()
    name = word + ending
    for count in (1, 2):
        observe(logs, write(tmp_path / name, b"a row\n" * count), name)
    assert (name in logs) == is_log


@pytest.mark.costly
def test_a_log_is_recognized_again_after_too_many_other_files(tmp_path: Path) -> None:
    logs, path = growth.GrowingLogs(), tmp_path / "rows"

    def grow() -> None:
        for _ in range(2):
            with path.open("ab") as file:
                file.write(b"a row\n")
            observe(logs, path, "rows")

    grow()
    assert "rows" in logs
    for number in range(growth.FILES_MAX):
        observe(logs, path, f"{number}.rows")
    assert "rows" not in logs
    grow()
    assert "rows" in logs
