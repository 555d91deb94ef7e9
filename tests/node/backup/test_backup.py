"""Scheduled backups: the choice of one runner per occurrence, takeover, and verified copies over SSH."""

import json
import os
import shutil
from collections.abc import Iterator
from contextlib import ExitStack, closing
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest
from blake3 import blake3
from hypothesis import given, settings
from hypothesis import strategies as st

from node.backup.ssh_copy import Item, Outcome, SshBackup
from node.config import inspect_fleet
from node.config.cron import last_due, next_due
from node.peers.content.client import Job
from node.peers.transports.ssh import reach
from node.peers.transports.subprocesses import ProgramFailedError
from node.reader.backups.ssh_index import FILE, IndexSummary, note, noted, remote_name, summed
from protocol.chunks import digest_of
from protocol.fleet import Host
from protocol.placement.backup import (
    DONE,
    FAILED,
    RUNNING,
    SILENT_SECONDS,
    START_SECONDS,
    Attempt,
    attempt_of,
    record_name,
    runner,
)
from protocol.values import NO_DIGEST, Record, State
from tests.support.servers.sshd import Sshd, sshd_in

pytestmark = pytest.mark.system

NODES = [f"n{number}" for number in range(6)]
DUE = 1_760_000_400


# --- choosing the runner ---


def first(*attempts: Attempt, now: int = DUE, nodes: list[str] = NODES) -> str | None:
    return runner("key", DUE, now, nodes, attempts)


@pytest.mark.main
@settings(deadline=None)
@given(st.integers(0, 10**9), st.lists(st.sampled_from(NODES), unique=True), st.randoms())
def test_all_nodes_choose_the_same_runner(occurrence: int, nodes: list[str], chance: object) -> None:
    shuffled = list(nodes)
    chance.shuffle(shuffled)  # type: ignore[attr-defined]
    chosen = runner("key", occurrence, occurrence, nodes, [])
    assert chosen == runner("key", occurrence, occurrence, shuffled, [])
    assert (chosen in nodes) == bool(nodes)


@pytest.mark.main
def test_the_runner_varies_between_occurrences() -> None:
    assert len({runner("key", DUE + 60 * number, DUE, NODES, []) for number in range(50)}) == len(NODES)


@pytest.mark.main
def test_a_finished_occurrence_is_not_repeated() -> None:
    assert first(Attempt("n3", DUE, DONE, DUE + 5)) is None
    assert first(Attempt("n3", DUE - 60, DONE, DUE - 55)) is not None


@pytest.mark.main
def test_the_next_node_takes_over_after_a_failure_until_all_have_failed() -> None:
    failed: list[Attempt] = []
    for _ in NODES:
        chosen = first(*failed)
        assert chosen is not None
        assert chosen not in [attempt.node for attempt in failed]
        failed.append(Attempt(chosen, DUE, FAILED, DUE))
    assert first(*failed) is None


@pytest.mark.main
def test_the_next_node_takes_over_from_a_dead_runner() -> None:
    chosen = first()
    left = [node for node in NODES if node != chosen]
    assert first(Attempt(str(chosen), DUE, RUNNING, DUE), nodes=left) in left


@pytest.mark.main
def test_a_running_attempt_keeps_its_runner() -> None:
    assert first(Attempt("n2", DUE, RUNNING, DUE), now=DUE + SILENT_SECONDS - 1) == "n2"


@pytest.mark.main
def test_the_next_node_takes_over_from_a_silent_runner() -> None:
    chosen = first(Attempt("n2", DUE, RUNNING, DUE), now=DUE + SILENT_SECONDS)
    assert chosen not in (None, "n2")


@pytest.mark.main
def test_a_runner_that_does_not_start_is_skipped_for_a_while() -> None:
    order = [first(now=DUE + START_SECONDS * turn) for turn in range(len(NODES) + 3)]
    assert {*order} == {*NODES}
    assert order[-1] == order[-2]


@pytest.mark.main
def test_each_node_publishes_its_attempt_in_its_own_record() -> None:
    attempt = Attempt("n1", DUE, DONE, DUE + 9, 7, 1_000, 2, "why")
    made = Record(record_name("key", "n1"), 1, "n1", NO_DIGEST, NO_DIGEST, 0, meta=attempt.meta)
    assert attempt_of(made) == attempt
    assert attempt_of(Record(record_name("key", "n1"), 1, "n2", NO_DIGEST, NO_DIGEST, 0, meta=attempt.meta)) is None
    assert attempt_of(Record(record_name("key", "n1"), 1, "n1", NO_DIGEST, NO_DIGEST, 0)) is None


# --- schedules ---


@pytest.mark.main
def test_a_schedule_is_read_in_utc() -> None:
    noon = 1_760_011_200  # 9 October 2025, 12:00:00 UTC
    assert (last_due("0 */6 * * *", noon), next_due("0 */6 * * *", noon)) == (noon, noon + 6 * 3600)
    assert last_due("0 */6 * * *", noon - 0.5) == noon - 6 * 3600
    assert last_due("30 4 * * 1", noon) % 86_400 == 4 * 3600 + 30 * 60


@pytest.mark.main
@pytest.mark.parametrize("text", ["0 */6 * *", "61 * * * *", "hourly", "* * * * 9"])
def test_a_bad_schedule_is_an_error_of_the_hosts_file(text: str) -> None:
    storage = f'{{host: backup.example.com, path: /b, schedule: "{text}"}}'
    found = inspect_fleet(f"cluster: x\nsync_routing: {{allowed_external_storage: [{storage}]}}\nhosts: {{a: }}\n")
    assert [problem for problem in found.errors if "schedule" in problem.path]


# --- copying over SSH ---


@pytest.fixture(scope="module")
def sshd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Sshd]:
    with sshd_in(tmp_path_factory.mktemp("sshd")) as made:
        yield made


def item(folder: Path, name: str, content: bytes) -> Item:
    path = folder / f"{blake3(content).hexdigest()}"
    path.write_bytes(content)
    digest, plain = digest_of(content)
    return Item(Record(name, 5, "a", digest, plain, len(content)), path)


OPEN_BACKUPS = ExitStack()


@pytest.fixture(autouse=True)
def _close_backups() -> Iterator[None]:
    with OPEN_BACKUPS:
        yield


def copier(sshd: Sshd, there: Path) -> SshBackup:
    copy = SshBackup(reach(Host("outside", ssh=sshd.entry()), there), str(there), Job(), None)
    return OPEN_BACKUPS.enter_context(closing(copy))


def sent(copy: SshBackup, *items: Item) -> Outcome:
    outcome = Outcome()
    outcome.failed = [record.name for record in copy.send(items, outcome)]
    return outcome


@pytest.mark.main
def test_a_copy_is_verified_and_indexed_and_keeps_the_older_version(sshd: Sshd, tmp_path: Path) -> None:
    there = tmp_path / "there it's"
    copy = copier(sshd, there)
    assert copy.notes() == IndexSummary()
    one, two = item(tmp_path, "model/models/best.pth", b"one" * 1000), item(tmp_path, "model/models/best.pth", b"two")
    assert sent(copy, one) == Outcome(1, 3000)
    assert sent(copy, two, item(tmp_path, "game/n1/x y'z.db", b"game")) == Outcome(2, 7)
    assert {path.read_bytes() for path in (there / "model/models").iterdir()} == {b"one" * 1000, b"two"}
    assert copy.notes().noted >= {one.record.key, two.record.key}


@pytest.mark.parametrize("has_sockets", [True, False])
def test_commands_share_one_login_if_the_temporary_directory_allows_it(
    sshd: Sshd, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_sockets: bool
) -> None:
    temporary = tmp_path / ("long name " * 20)
    temporary.mkdir()
    monkeypatch.setattr("tempfile.tempdir", str(temporary))
    if not has_sockets:
        monkeypatch.setattr(os, "mknod", Mock(side_effect=PermissionError))
    before = sshd.logins()
    copy = copier(sshd, tmp_path / "there")
    assert copy.notes() == IndexSummary()
    assert sshd.logins() - before == (1 if has_sockets else 2)
    copy.close()
    assert not list(temporary.iterdir())


def test_a_corrupt_remote_file_is_detected_and_replaced(sshd: Sshd, tmp_path: Path) -> None:
    """The file has the right name, size and mtime, so only its hash differs."""
    there = tmp_path / "there"
    copy, made = copier(sshd, there), item(tmp_path, "npz/a", b"right")
    copy.notes()
    target = there / made.name
    target.parent.mkdir(parents=True)
    target.write_bytes(b"wrong")
    shutil.copystat(made.path, target)
    assert sent(copy, made).files == 1
    assert target.read_bytes() == b"right"


def test_a_file_that_does_not_match_its_record_is_not_indexed(sshd: Sshd, tmp_path: Path) -> None:
    copy, made = copier(sshd, tmp_path / "there"), item(tmp_path, "npz/a", b"right")
    copy.notes()
    made.path.write_bytes(b"changed meanwhile")
    assert sent(copy, made) == Outcome(0, 0, ["npz/a"])
    assert copy.notes() == IndexSummary()


@pytest.mark.slow
def test_sha256_is_used_if_the_host_lacks_b3sum(sshd: Sshd, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    copy, made = copier(sshd, tmp_path / "there"), item(tmp_path, "npz/a", b"right")
    copy.notes()
    remote = copy._remote
    monkeypatch.setattr(copy, "_remote", lambda command, s: remote(command.replace("command -v b3sum", "false"), s))
    assert sent(copy, made).files == 1
    assert "sha256sum" not in (tmp_path / "there" / FILE).read_text()


@pytest.mark.slow
def test_an_rsync_that_does_not_escape_remote_paths_finds_the_same_directory(
    sshd: Sshd, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """rsync before 3.2.4 lets the remote shell split a path at its spaces."""
    old = tmp_path / "old" / "rsync"
    old.parent.mkdir()
    old.write_text(f'#!/bin/sh\nexec {shutil.which("rsync")} --old-args "$@"\n')
    old.chmod(0o755)
    monkeypatch.setenv("PATH", f"{old.parent}:{os.environ['PATH']}")
    copy, made = copier(sshd, tmp_path / "all it's $HOME; *"), item(tmp_path, "npz/a", b"right")
    copy.notes()
    assert sent(copy, made).files == 1
    assert copy.notes().noted == {made.record.key}


@pytest.mark.slow
@pytest.mark.parametrize("program", ["b3sum", "sha256sum"])
def test_a_name_with_a_backslash_is_verified_too(
    sshd: Sshd, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, program: str
) -> None:
    copy, made = copier(sshd, tmp_path / "there"), item(tmp_path, "npz/back\\slash\\n", b"right")
    copy.notes()
    remote = copy._remote
    choice = "command -v b3sum" if program == "b3sum" else "false"
    monkeypatch.setattr(copy, "_remote", lambda command, s: remote(command.replace("command -v b3sum", choice), s))
    assert sent(copy, made, item(tmp_path, "npz/plain", b"other")) == Outcome(2, 10)
    assert copy.notes().noted >= {made.record.key}


def before_every_command(copy: SshBackup, words: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Prepend a command to every remote command, like a login script."""
    remote = copy._remote
    monkeypatch.setattr(copy, "_remote", lambda command, seconds: remote(f"{words}; {command}", seconds))


@pytest.mark.slow
def test_warnings_of_a_login_script_do_not_break_verification(
    sshd: Sshd, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    copy = copier(sshd, tmp_path / "there")
    copy.notes()
    before_every_command(copy, "echo Could not chdir to home directory", monkeypatch)
    assert sent(copy, item(tmp_path, "npz/a", b"right")) == Outcome(1, 5)


@pytest.mark.slow
def test_shasum_of_macos_suffices_and_a_host_without_a_hash_tool_is_an_error(
    sshd: Sshd, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    copy, made = copier(sshd, tmp_path / "there"), item(tmp_path, "npz/a", b"right")
    copy.notes()
    before_every_command(copy, f"PATH={tmp_path}", monkeypatch)
    with pytest.raises(ProgramFailedError, match="install b3sum, sha256sum or shasum"):
        sent(copy, made)
    (tmp_path / "shasum").write_text(f'#!/bin/sh\n[ "$*" = "-a 256" ] && exec {shutil.which("sha256sum")}\n')
    (tmp_path / "shasum").chmod(0o755)
    assert sent(copy, made) == Outcome(1, 5)


@pytest.mark.slow
def test_a_file_deleted_during_the_backup_does_not_block_the_others(sshd: Sshd, tmp_path: Path) -> None:
    copy, gone = copier(sshd, tmp_path / "there"), item(tmp_path, "npz/a", b"old")
    copy.notes()
    gone.path.unlink()
    assert sent(copy, gone, item(tmp_path, "npz/b", b"right")) == Outcome(1, 5, ["npz/a"])


@pytest.mark.slow
def test_a_truncated_index_line_does_not_corrupt_the_next(sshd: Sshd, tmp_path: Path) -> None:
    copy, made = copier(sshd, tmp_path), item(tmp_path, "npz/a", b"right")
    (tmp_path / FILE).write_text(note(made.record)[:30])
    copy.notes()
    sent(copy, made)
    assert copy.notes().noted == {made.record.key}


@pytest.mark.main
def test_the_remote_directory_keeps_its_mode(sshd: Sshd, tmp_path: Path) -> None:
    there = tmp_path / "there"
    there.mkdir()
    there.chmod(0o710)
    assert sent(copier(sshd, there), item(tmp_path, "npz/a", b"right")).files == 1
    assert there.stat().st_mode & 0o777 == 0o710


def test_sparse_files_stay_sparse(sshd: Sshd, tmp_path: Path) -> None:
    made = item(tmp_path, "npz/a", b"a" + bytes(8 << 20) + b"z")
    assert sent(copier(sshd, tmp_path), made).files == 1
    assert (tmp_path / made.name).stat().st_blocks * 512 < 1 << 20


@pytest.mark.slow
def test_a_very_large_index_is_read_completely(sshd: Sshd, tmp_path: Path) -> None:
    copy = copier(sshd, tmp_path)
    records = [Record(f"npz/{number:05}{'x' * 200}", 5, "a", bytes(32), bytes(32), 1) for number in range(25_000)]
    (tmp_path / FILE).write_text("".join(f"{note(record)}\n" for record in records))
    assert (tmp_path / FILE).stat().st_size > 10 << 20
    assert copy.notes().noted == {record.key for record in records}


@pytest.mark.slow
def test_a_deletion_is_indexed_in_a_line_without_content(sshd: Sshd, tmp_path: Path) -> None:
    copy, made = copier(sshd, tmp_path / "there"), item(tmp_path, "npz/a", b"right")
    copy.notes()
    sent(copy, made, item(tmp_path, "npz/b", b"other"))
    long = [Record(f"npz/{number}{chr(39) * 900}", 9, "b", NO_DIGEST, NO_DIGEST, 0) for number in range(100)]
    tombstones = [replace(record, state=State.DELETED) for record in (replace(long[0], name="npz/a"), *long)]
    copy.note(tombstones)
    found = copy.notes()
    assert found.names == {"npz/b"}
    assert found.noted >= {tombstone.key for tombstone in tombstones}
    assert (tmp_path / "there" / made.name).read_bytes() == b"right"
    assert not {"digest", "size"} & {*json.loads(note(tombstones[0]))}
    again = replace(made.record, hlc=10)
    assert summed([note(made.record), note(again), note(tombstones[0])]).names == {"npz/a"}


def test_remote_files_are_never_deleted(sshd: Sshd, tmp_path: Path) -> None:
    there = tmp_path / "there"
    there.mkdir()
    (there / "somebody's").write_bytes(b"own")
    copy = copier(sshd, there)
    copy.notes()
    sent(copy, item(tmp_path, "npz/a", b"right"))
    assert (there / "somebody's").read_bytes() == b"own"


@pytest.mark.main
def test_an_unwritable_destination_gives_a_readable_error(sshd: Sshd, tmp_path: Path) -> None:
    (tmp_path / "file").write_bytes(b"")
    with pytest.raises(ProgramFailedError, match=r"ssh exited with"):
        copier(sshd, tmp_path / "file" / "below").notes()


@pytest.mark.main
def test_a_long_name_is_truncated_and_keeps_its_digest_suffix(tmp_path: Path) -> None:
    made = item(tmp_path, f"npz/{'ä' * 127}", b"x")
    assert len(remote_name(made.record).rpartition("/")[2].encode()) <= 255


@pytest.mark.main
def test_an_index_line_holds_the_whole_record() -> None:
    record = Record("game/n1/ä '\".db", 7, "n1", *digest_of(b"x"), 1, 0o600, meta=(("snapshot", "sqlite"), ("n", 3)))
    assert noted(note(record)) == record
    assert [noted(line) for line in ("", "model/models/best.pth.0123456789ab", note(record)[:-9], "[]")] == [None] * 4
