"""Which local data stays when a run's snapshot is restored over it."""

from dataclasses import replace

import pytest

from protocol.runs.local_files import (
    Attempt,
    Choice,
    Directory,
    Local,
    Snapshot,
    Write,
    choose_checkpoint,
    choose_file,
    went_back,
)

KEEP, OLDER, ASIDE = Choice.KEEP, Choice.KEEP_AS_OLDER, Choice.SET_ASIDE
NEW, CONTINUING = Directory(), Directory(Attempt(100, 200), continues=True)
SUPERSEDED = Directory(Attempt(100, 200), is_superseded=True)
DURING, LINKED, AFTER, OLD_COPY = Write(190, 190), Write(190, 300), Write(300, 300), Write(50, 300)
SNAPSHOT = Snapshot(("step-800.pt", "step-900.pt", "ckpt.pt"), taken_ns=150)


@pytest.mark.parametrize(
    ("path", "write", "directory", "expected"),
    [
        ("ckpt.pt", DURING, CONTINUING, KEEP),
        ("ckpt.pt", LINKED, CONTINUING, KEEP),
        ("ckpt.pt", AFTER, CONTINUING, ASIDE),
        ("ckpt.pt", OLD_COPY, CONTINUING, ASIDE),
        ("ckpt.pt", DURING, SUPERSEDED, ASIDE),
        ("ckpt.pt", AFTER, NEW, ASIDE),
        ("step-900.pt", AFTER, NEW, ASIDE),
        ("step-10.pt", DURING, CONTINUING, KEEP),
        ("step-10.pt", AFTER, NEW, ASIDE),
        ("step-1000.pt", OLD_COPY, NEW, KEEP),
        ("step-1000.pt", DURING, SUPERSEDED, ASIDE),
        ("step-1000.pt", AFTER, SUPERSEDED, KEEP),
        ("epoch-5000.pt", AFTER, NEW, ASIDE),
        ("last.pt", AFTER, NEW, ASIDE),
        ("last.pt", DURING, CONTINUING, KEEP),
        ("teacher.pt", AFTER, NEW, OLDER),
    ],
)
def test_checkpoints(path: str, write: Write, directory: Directory, expected: Choice) -> None:
    assert choose_checkpoint(Local(path, (write,), path in SNAPSHOT.checkpoints), directory, SNAPSHOT) is expected


def test_an_attempts_first_save_of_an_epoch_is_not_behind_the_last_epochs_saves() -> None:
    local = Local("epoch1_batch100.pt", (DURING,), is_listed=False)
    assert choose_checkpoint(local, CONTINUING, Snapshot(("epoch0_batch900.pt",))) is KEEP


def test_after_a_rollback_only_a_later_attempt_may_be_ahead() -> None:
    assert not went_back("step-900.pt", ["step-800.pt", "epoch-5000.pt", ""])
    snapshot = replace(SNAPSHOT, went_back=went_back("step-900.pt", ["step-1000.pt"]))
    ahead = Local("step-1100.pt", (DURING,), is_listed=False)
    assert [choose_checkpoint(ahead, each, snapshot) for each in (NEW, CONTINUING)] == [ASIDE, KEEP]


def test_a_file_that_the_snapshot_lacks_stays_unless_the_run_has_moved_on_without_it() -> None:
    left, added = (Local("notes", (write,), is_listed=False) for write in (DURING, AFTER))
    assert [choose_file(left, each, SNAPSHOT) for each in (NEW, CONTINUING, SUPERSEDED)] == [KEEP, KEEP, ASIDE]
    assert choose_file(added, SUPERSEDED, SNAPSHOT) is KEEP


def test_the_users_corrections_of_the_program_and_its_settings_stay() -> None:
    def choices(path: str, write: Write) -> list[Choice]:
        local = Local(path, (write,), is_listed=True)
        return [choose_file(local, each, SNAPSHOT) for each in (NEW, CONTINUING, SUPERSEDED)]

    assert choices("src/train.py", AFTER) == [KEEP, KEEP, KEEP]
    assert choices("src/train.py", DURING) == [KEEP, KEEP, ASIDE]
    assert choices("config.yaml", AFTER) == [ASIDE, KEEP, ASIDE]
    assert choices("state.json", AFTER) == [ASIDE, ASIDE, ASIDE]
