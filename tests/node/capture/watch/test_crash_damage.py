"""Snapshots keep a file that a power cut has emptied. Files that are dated before the boot stand for the crash."""

import os
import time

import pytest

from node.capture.watch.settings import Settings
from protocol.errors import Code
from tests.support.components.run_snapshots import NEW, OLD, Run
from tests.support.disks.trees import save_checkpoint, write

pytestmark = pytest.mark.costly

BEFORE_BOOT_SECONDS = 1_600_000_000


class Crashing(Run):
    noticed_ns = 0
    is_attempt = False

    def date_back(self):
        """List every file with a time before that of the crash."""
        for path in self.top.rglob("*"):
            os.utime(path, (BEFORE_BOOT_SECONDS - 100,) * 2)
        self.update()

    def crash(self, files):
        for path, content in files.items():
            os.utime(write(self.top / path, content), (BEFORE_BOOT_SECONDS,) * 2)
        self.noticed_ns = max((self.top / path).stat().st_ctime_ns for path in files) + 1
        time.sleep(0.02)  # later writes get a later ctime

    def update(self):
        of_run = {"is_attempt": self.is_attempt, "is_supervised": self.is_attempt}
        return self.snapshot(settings=Settings(0, 0, 0, urgent=True, crash_noticed_ns=self.noticed_ns, **of_run))


@pytest.fixture(params=["watch", "run"])
def directory(tmp_path, request):
    made = Crashing(tmp_path)
    made.saved_earlier("status", "metrics.csv", "actor.xyz", "critic.xyz", "db/LOCK", "db/CURRENT", "db/000001.log")
    made.date_back()
    made.is_attempt = request.param == "run"
    return made


@pytest.mark.parametrize("path", ["status", "metrics.csv"])
@pytest.mark.parametrize("rest", [b"", NEW[:4096]], ids=["empty", "one page"])
def test_a_short_file_is_listed_beside_its_confirmed_version_until_it_is_written_again(directory, path, rest, caplog):
    before = directory.files()
    index_count = len(directory.indexes)
    directory.crash({path: rest})
    for _ in range(2):
        assert not directory.update().pending
        assert directory.files() == before | {f"{path}~incomplete": rest}
    assert len(directory.indexes) == index_count + 1
    assert caplog.text.count("a crash has cut off") == 1
    write(directory.top / path, NEW)
    directory.update()
    assert directory.files() == before | {path: NEW}


@pytest.mark.parametrize("change", ["no crash", "touched", "moved back", "rolled back", "within a page", "longer"])
def test_any_other_file_replaces_its_confirmed_version(directory, change):
    content = {"within a page": b"short", "longer": bytes(8192)}.get(change, b"")
    directory.crash({"metrics.csv": content})
    if change == "no crash":
        directory.noticed_ns = 0
    elif change == "touched":
        os.utime(directory.top / "metrics.csv")
    elif change == "moved back":
        os.utime(directory.top / "metrics.csv", (BEFORE_BOOT_SECONDS,) * 2)
    elif change == "rolled back":  # while the agent was down
        os.utime(directory.top / "metrics.csv", (BEFORE_BOOT_SECONDS - 200,) * 2)
        directory.noticed_ns = time.time_ns() + 1
    directory.update()
    assert directory.files()["metrics.csv"] == content


def test_a_checkpoint_with_an_emptied_file_stays_as_it_was_until_the_next_save(directory):
    checkpoint = save_checkpoint(directory.top, 1)
    write(checkpoint / "notes", OLD)
    directory.date_back()
    before = directory.files()
    directory.crash({"checkpoint-1/notes": b"", "checkpoint-1/trainer_state.json": b'{"global_step": 2}'})
    assert directory.update().pending["checkpoint-1"].code is Code.CHECKPOINT_INCOMPLETE
    write(checkpoint / "evaluation.json", b"{}")
    assert directory.update().pending["checkpoint-1"].code is Code.CHECKPOINT_INCOMPLETE
    assert directory.files() == before
    save_checkpoint(directory.top, 1)
    assert not directory.update().pending
    assert directory.files()["checkpoint-1/model.safetensors"] == (checkpoint / "model.safetensors").read_bytes()


def test_a_database_of_several_files_is_not_mixed_with_its_confirmed_state(directory):
    before = directory.files()
    directory.crash({"db/CURRENT": b"", "db/000001.log": NEW})
    assert directory.update().pending["db/LOCK"].code is Code.CHECKPOINT_INCOMPLETE
    assert directory.files() == before


@pytest.mark.parametrize("directory", ["run"], indirect=True)
def test_a_runs_save_is_not_mixed_with_the_one_before(directory):
    before = directory.files()
    directory.crash({"actor.xyz": b"", "critic.xyz": NEW})
    assert set(directory.update().pending) == {"actor.xyz", "critic.xyz"}
    assert directory.files() == before


@pytest.mark.parametrize("directory", ["run"], indirect=True)
def test_a_file_that_stays_empty_delays_no_later_save(directory):
    before = directory.files()
    directory.crash({"status": b""})
    directory.update()
    saved = {"actor.xyz": NEW, "critic.xyz": NEW}
    for path, content in saved.items():
        write(directory.top / path, content)
    assert not directory.update().pending
    assert directory.files() == before | saved | {"status~incomplete": b""}
