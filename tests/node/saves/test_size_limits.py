"""A checkpoint that exceeds a limit of its inspection or of a request tenfold is still accepted, or says why not."""

import json
import os
from pathlib import Path

import pytest

from node.commands.workflows.get import resuming
from node.run.checkpoint import contents
from node.saves import formats, frameworks, pickles
from node.saves.checkpoints import framework_at, inspect
from storage.blobstore import staged_bytes
from storage.portable import sources
from storage.portable.tar_format import ALIGNED_BYTES
from tests.support.disks.blobstores import Bench
from tests.support.disks.folders import PATH, bring, read_folder, write_folder
from tests.support.disks.trees import save_checkpoint, write
from tests.support.programs.checkpoints import metadata, saved, set_back

LIMIT = 1_000


def lacks(folder: Path) -> str:
    framework = framework_at(str(folder.parent), folder.name)
    assert framework is not None
    return inspect(folder, framework).lacks


@pytest.mark.parametrize(("step", "cut_bytes", "is_whole"), [(7, 0, True), (6, 0, False), (7, 2, False), (7, 6, False)])
def test_a_long_trainer_state_is_judged_by_its_ends(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, step: int, cut_bytes: int, is_whole: bool
) -> None:
    monkeypatch.setattr(formats, "PARSED_BYTES_MAX", LIMIT)
    monkeypatch.setattr(formats, "HEAD_BYTES", LIMIT)
    state = {"global_step": step, "log_history": [{"loss": 1.0}] * LIMIT, "max_steps": 9, "best_metric": None}
    text = json.dumps(state, indent=2, sort_keys=True) + "\n"
    folder = save_checkpoint(tmp_path, 7)
    write(folder / "trainer_state.json", text[: len(text) - cut_bytes])
    assert (not lacks(folder)) == is_whole


@pytest.mark.parametrize("index", [".metadata", "__0.metadata"])
def test_a_large_index_of_shards_is_not_parsed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, index: str) -> None:
    monkeypatch.setattr(frameworks, "SHARDS_READ_MAX", LIMIT)
    write(tmp_path / "step-1/__0_0.distcp")
    write(tmp_path / "step-1" / index, bytes(10 * LIMIT))
    assert not lacks(tmp_path / "step-1")


def lower_in_reader(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, limit: str) -> None:
    """Lower a limit of the script that reads pickles in a subprocess."""
    script = Path(pickles.__file__).read_text()
    assert script.count(f"\n{limit} = ") == 1
    lowered = write(tmp_path / "lowered.py", script.replace(f"\n{limit} = ", f"\n{limit} = {LIMIT}  # "))
    monkeypatch.setattr(pickles, "__file__", str(lowered))


@pytest.mark.costly
def test_a_large_pickle_of_deepspeed_is_not_read(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    lower_in_reader(tmp_path, monkeypatch, "SAVED_BYTES_MAX")
    state = saved({"mp_world_size": 1, "module": "x" * 10 * LIMIT})
    model = write(tmp_path / "global_step5/mp_rank_00_model_states.pt", state)
    assert formats.read_ranks(model) == (0, 0)
    set_back(model.parent, 400)
    assert not lacks(model.parent)


@pytest.mark.costly
def test_too_many_shards_are_reported_and_not_taken_for_none(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A multi-host save is whole once the listed shards exist, so an empty list would make any save whole."""
    assert pickles.ANSWER_BYTES_MAX // len('"__99999_99.distcp": 99999999999, ') > 450_000
    lower_in_reader(tmp_path, monkeypatch, "ANSWER_BYTES_MAX")
    index = write(tmp_path / ".metadata", metadata({f"__{rank}_0.distcp": 2 for rank in range(LIMIT // 2)}))
    with pytest.raises(formats.DamagedError, match="needs more than"):
        formats.read_shards(index)


@pytest.mark.slow
def test_the_index_of_a_larger_job_gets_more_memory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    shards = {f"__{rank}_0.distcp": 2 for rank in range(100_000)}
    index = write(tmp_path / ".metadata", metadata(shards))
    script = Path(pickles.__file__).read_text().replace("\nMEMORY_BYTES_MAX = ", "\nMEMORY_BYTES_MAX = 48 << 20  # ")
    monkeypatch.setattr(pickles, "__file__", str(write(tmp_path / "one_unit.py", script)))
    with pytest.raises(formats.DamagedError, match="needs more than"):
        formats.read_shards(index)

    script = script.replace("\nUNIT_BYTES = ", f"\nUNIT_BYTES = {index.stat().st_size // 10}  # ")
    monkeypatch.setattr(pickles, "__file__", str(write(tmp_path / "ten_units.py", script)))
    assert formats.read_shards(index) == shards


def test_a_large_pickle_is_not_taken_for_weights_alone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(contents, "PICKLE_BYTES_MAX", LIMIT)
    checkpoint = write(tmp_path / "last.pt", saved({"model": "x" * 10 * LIMIT, "param_groups": []}))
    assert contents.contents_of(checkpoint) is contents.Contents.UNKNOWN


@pytest.mark.slow
def test_a_directory_arrives_with_more_large_files_than_its_record_lists(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(staged_bytes, "PARTS_BYTES_MAX", len(f"ff+{ALIGNED_BYTES:x} "))
    origin, receiver = Bench(tmp_path / "origin", node="origin"), Bench(tmp_path / "receiver")
    files = {f"{number}.pt": bytes([number + 1]) * ALIGNED_BYTES for number in range(10)}
    write_folder(origin.root / PATH, files)
    record = bring(origin, receiver, origin.blobstore.accept_folder(PATH))
    assert len(staged_bytes.parts_of(record)) == 1
    assert receiver.publish(record, PATH).failed == ()
    assert read_folder(receiver.root / PATH) == files


@pytest.mark.costly
def test_a_put_sends_the_large_files_that_it_cannot_pass(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sources, "PASSED_FILES_MAX", 1)
    for number in range(10):
        os.truncate(write(tmp_path / f"{number}.pt"), ALIGNED_BYTES)
    archive = sources.Archive(tmp_path)
    lengths = [len(piece) if isinstance(piece, bytes) else None for piece in archive.pieces(passing=True)]
    assert lengths.count(None) == 1
    assert sum(filter(None, lengths)) == archive.size


def test_a_get_continues_the_largest_of_too_many_kept_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(resuming, "RANGES_MAX", 1)
    stream = os.urandom(200)
    for number in range(10):
        write(tmp_path / f".ab-{20 * number}.part", stream[20 * number :][: number + 1])
    kept = resuming.KeptFiles(tmp_path, "ab")
    assert kept.ranges == [(180, 190)]
    assert b"".join(kept.spliced([stream[:180], stream[190:]])) == stream
