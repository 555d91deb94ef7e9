"""`spore transfer` in the user's own process: results, reports, and protection against malicious keys."""

import errno
import json
import mmap
import os
import shlex
import signal
import sqlite3
import threading
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from unittest.mock import patch

import pytest

from node.copying.bucket_jobs import upload_dir
from node.copying.bucket_jobs.directions import FromFolder
from node.copying.bucket_jobs.download_dir import DownloadPath, DownloadState
from node.copying.bucket_jobs.jobs import TransferJob
from node.copying.bucket_jobs.local import download
from node.copying.bucket_jobs.partition import Entry
from node.copying.mirror.endpoint.access import login_access
from node.objectstore.locations import read_location
from node.objectstore.values import Info
from tests.support.clusters.agents import GENEROUS_SECONDS, one_sentence
from tests.support.clusters.transfers import MIB, Command, contents_of, fill, some_files
from tests.support.components.mirrors import state_of
from tests.support.disks.loop_disks import small_disk
from tests.support.servers.buckets import Store, azure_store, s3_store
from tests.support.servers.gates import Asked, Reply, error

pytestmark = pytest.mark.system

FILES = some_files(40)
LARGE = some_files(0, large=25)


@pytest.fixture(scope="module")
def store() -> Iterator[Store]:
    with s3_store() as started:
        yield started


@pytest.fixture
def url(store: Store) -> str:
    store.gate.reset()
    return f"{store.new_bucket()}/data"


def moved(store: Store, *arguments: object, code: int = 0) -> dict:
    return Command(store.env, *arguments, "--json").report(code)


@pytest.mark.main
def test_a_directory_round_trips_and_nothing_is_copied_twice(store: Store, url: str, tmp_path: Path) -> None:
    source = fill(tmp_path / "source", FILES | LARGE | {"d0.txt": b"", ".hidden": b"h"})
    done = Command(store.env, source, url).ended()
    assert (done.returncode, done.stdout.partition(", in")[0]) == (0, "moved 43 files, 25.0 MiB")
    assert store.contents(url) == contents_of(source)
    assert moved(store, url, tmp_path / "copy")["moved_files"] == 43
    assert contents_of(tmp_path / "copy") == contents_of(source)
    store.gate.reset()
    for places in ((source, url), (url, tmp_path / "copy"), (tmp_path / "copy", url), (url, source)):
        assert "43 there already" in Command(store.env, *places).ended().stdout
    assert {asked.method for asked in store.gate.seen if asked.key.count("/")} == {"HEAD"}


@pytest.mark.slow
def test_a_directory_round_trips_through_azure(tmp_path: Path) -> None:
    with azure_store() as store:
        url, source = store.new_bucket(), fill(tmp_path / "source", FILES | LARGE)
        assert [moved(store, source, url)["moved_files"] for _ in range(2)] == [41, 0]
        assert [moved(store, url, tmp_path / "copy")["moved_files"] for _ in range(2)] == [41, 0]
        assert store.contents(url) == contents_of(tmp_path / "copy") == FILES | LARGE


@pytest.mark.slow
def test_a_change_that_keeps_size_and_mtime_is_sent(store: Store, url: str, tmp_path: Path) -> None:
    fill(tmp_path, FILES | LARGE)
    moved(store, tmp_path, url)
    for path in (tmp_path / "large", tmp_path / "d1/f 1+ä.bin"):
        before = path.stat()
        path.write_bytes(path.read_bytes()[::-1])
        os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))
    report = moved(store, tmp_path, url)
    assert (report["moved_files"], report["replaced_files"]) == (2, 2)
    assert store.contents(url) == contents_of(tmp_path)


def test_write_only_credentials_can_upload(store: Store, url: str, tmp_path: Path) -> None:
    store.gate.fail(10**6, error(403, "AccessDenied"), lambda asked: asked.method in ("GET", "HEAD"))
    assert moved(store, fill(tmp_path, FILES | LARGE), url)["moved_files"] == 41
    assert store.contents(url) == FILES | LARGE


def test_one_file_has_the_name_that_cp_would_give_it(store: Store, url: str, tmp_path: Path) -> None:
    fill(tmp_path, {"a.pt": b"a"})
    for target in (f"{url}/", f"{url}/b.pt"):
        moved(store, tmp_path / "a.pt", target)
    assert store.contents(url) == {"a.pt": b"a", "b.pt": b"a"}
    for target in (f"{tmp_path}/new/", tmp_path / "c.pt", tmp_path):
        moved(store, f"{url}/b.pt", target)
    assert sorted(contents_of(tmp_path)) == ["a.pt", "b.pt", "c.pt", "new/b.pt"]


@pytest.mark.main
@pytest.mark.parametrize("down", [False, True])
def test_a_killed_transfer_exposes_no_partial_file_and_resumes(
    store: Store, url: str, tmp_path: Path, down: bool
) -> None:
    if down:
        store.write(f"{url}/large", LARGE["large"])
    places = (url, tmp_path) if down else (fill(tmp_path, LARGE), url)
    reached, killed = threading.Event(), threading.Event()

    def hang(asked: Asked, answer: Callable[[], Reply]) -> Reply:
        reached.set()
        killed.wait(GENEROUS_SECONDS)
        return Reply(500, cut_at=-1)

    third = f"bytes={16 * MIB}-"
    store.gate.fail(
        1, hang, lambda asked: asked.query.get("partNumber") == "3" or third in asked.headers.get("range", "")
    )
    command = Command(store.env, *places, "--streams", 1)
    assert reached.wait(GENEROUS_SECONDS)
    command.process.kill()
    command.ended()
    killed.set()
    assert not (os.listdir(tmp_path) if down else store.contents(url))
    assert moved(store, *places)["moved_bytes"] == len(LARGE["large"]) - 16 * MIB
    assert contents_of(tmp_path) == store.contents(url) == LARGE


@pytest.mark.main
def test_keys_stay_inside_the_folder(store: Store, url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    odd = ["../out", "a/../../out", "/etc/x", "a//b", "link/x", "file/x", "a.spore-mirror", "x" * 300, "folder"]
    rows = "".join(
        f"<Contents><Key>data/{name}</Key><Size>0</Size><ETag>d41d8cd98f00b204e9800998ecf8427e</ETag>"
        "<LastModified>2026-01-01T00:00:00Z</LastModified></Contents>"
        for name in [*odd, "good", "marker/", "pointer", ".spore/x"]
    )
    store.gate.fail(
        9, Reply(200, {}, f"<ListBucketResult>{rows}</ListBucketResult>".encode()), lambda asked: asked.query
    )
    target, outside = (
        fill(tmp_path / "target", {"file": b"f", "folder/a": b"a"}),
        fill(tmp_path / "outside", {"a": b"a"}),
    )
    (target / "link").symlink_to(outside)
    (target / "pointer").symlink_to(outside / "a")
    for name, value in store.env.items():
        monkeypatch.setenv(name, value)
    assert sorted(failure.name for failure in download(read_location(url), target)) == sorted(odd)
    assert contents_of(outside) == {"a": b"a"}
    assert sorted(path.name for path in tmp_path.iterdir()) == ["outside", "target"]
    assert sorted(os.listdir(target)) == ["file", "folder", "good", "link", "pointer"]
    assert [path.readlink() for path in state_of(target).glob("replaced-*/*")] == [outside / "a"]


@pytest.mark.main
def test_a_file_replaced_by_a_download_is_kept_and_reported(store: Store, url: str, tmp_path: Path) -> None:
    store.write(f"{url}/a", b"theirs")
    done = Command(store.env, url, fill(tmp_path, {"a": b"my own"})).ended()
    (kept,) = state_of(tmp_path).glob("replaced-*/a")
    assert (contents_of(tmp_path), kept.read_bytes()) == ({"a": b"theirs"}, b"my own")
    assert f"is kept as {kept}" in done.stdout
    store.write(f"{url}/a", b"newest")
    moved(store, url, tmp_path, "--overwrite")
    assert contents_of(tmp_path) == {"a": b"newest"}
    assert list(state_of(tmp_path).glob("replaced-*/a")) == [kept]


@pytest.mark.main
def test_a_corrupt_download_is_not_renamed_into_place(store: Store, url: str, tmp_path: Path) -> None:
    def damaged(asked: Asked, answer: Callable[[], Reply]) -> Reply:
        reply = answer()
        reply.body = bytes([reply.body[0] ^ 1]) + reply.body[1:]
        return reply

    moved(store, fill(tmp_path / "source", LARGE | {"small": b"small"}), url)
    store.gate.fail(2, damaged, lambda asked: asked.headers.get("range", "").startswith("bytes=0-"))
    report = moved(store, url, tmp_path / "copy", code=1)
    assert ["does not match its MD5" in message for message in report["failed_messages"]] == [True, True]
    assert list((tmp_path / "copy").iterdir()) == []


def test_unsupported_files_are_reported_and_do_not_block_the_others(store: Store, url: str, tmp_path: Path) -> None:
    fill(tmp_path, {"a": b"a", "sub/b": b"b", os.fsdecode(b"latin-\xe4"): b""})
    os.mkfifo(tmp_path / "pipe")
    for name, target in {"to-file": "a", "to-folder": "sub", "to-nothing": "nothing"}.items():
        (tmp_path / name).symlink_to(target)
    with closing(sqlite3.connect(tmp_path / "games.db")) as database:
        database.executescript("PRAGMA journal_mode=WAL; CREATE TABLE games (id);")
        report = moved(store, tmp_path, url, "--match", "(?<!-wal)(?<!-shm)$", code=1)
    assert [failure["name"][:6] for failure in report["failures"]] == ["games.", "latin-", "pipe", "to-fol", "to-not"]
    assert store.contents(url) == {"a": b"a", "sub/b": b"b", "to-file": b"a"}


def test_a_file_that_changes_while_it_is_read_does_not_appear(store: Store, url: str, tmp_path: Path) -> None:
    def write(asked: Asked, answer: Callable[[], Reply]) -> Reply:
        with (tmp_path / "large").open("r+b") as file:
            file.write(b"changed")
        return answer()

    store.gate.fail(1, write, lambda asked: asked.query.get("partNumber") == "2")
    report = moved(store, fill(tmp_path, LARGE), url, "--streams", 1, code=1)
    assert report["failed_messages"] == [f"{tmp_path}/large changed while it was read"]
    assert store.contents(url) == {}


@pytest.mark.parametrize("in_bucket", [False, True])
def test_the_report_has_real_values_and_its_failures_are_tried_again(
    store: Store, url: str, tmp_path: Path, in_bucket: bool
) -> None:
    source, place = fill(tmp_path / "source", FILES), f"{url}-reports" if in_bucket else tmp_path / "report.json"
    refused = sorted(name for name in FILES if name.startswith("d1/"))
    store.gate.fail(len(refused), error(403, "AccessDenied"), lambda asked: "/d1/" in asked.key)
    store.gate.fail(3, error(503, "SlowDown"), lambda asked: asked.method == "PUT")
    done = Command(store.env, source, url, "--report", place).ended()
    assert (done.returncode, f"`spore transfer --retry {place}" in done.stderr) == (1, True)
    report = json.loads(store.contents(str(place))["result_all.json"] if in_bucket else Path(place).read_bytes())
    (result,), size = report["benchmark_results"], sum(map(len, store.contents(url).values()))
    assert (report["total_retries"], report["total_size_gib"] * 2**30, len(report["failed_messages"])) == (3, size, 13)
    assert (result["total_bytes_transferred"], result["total_number_of_files"], result["chunk_number"]) == (size, 27, 1)
    assert result["duration_ms"] == result["end_time_ms"] - result["start_time_ms"]
    assert [failure["name"] for failure in report["failures"]] == refused
    (source / "later").write_bytes(b"not among the failures")
    assert moved(store, "--retry", place, "--report", place)["moved_files"] == 13
    assert store.contents(url) == FILES
    assert "nothing has failed" in Command(store.env, "--retry", place).ended().stderr


def test_an_object_copied_with_other_part_sizes_can_be_downloaded(store: Store, url: str, tmp_path: Path) -> None:
    """A server-side copy keeps the metadata but may choose other part sizes."""
    where = {"Bucket": read_location(url).bucket, "Key": "data/large"}
    where["UploadId"] = store.sdk.create_multipart_upload(**where, Metadata={"sporeversion": "1"})["UploadId"]
    tag = store.sdk.upload_part(**where, PartNumber=1, Body=LARGE["large"][: 6 * MIB])["ETag"]
    tags = [tag, store.sdk.upload_part(**where, PartNumber=2, Body=LARGE["large"][6 * MIB :])["ETag"]]
    parts = [{"PartNumber": number, "ETag": tag} for number, tag in enumerate(tags, 1)]
    store.sdk.complete_multipart_upload(**where, MultipartUpload={"Parts": parts})
    moved(store, url, tmp_path)
    os.utime(tmp_path / "large", (0, 0))  # as on a file system with whole-second mtimes, the stat cannot show equality
    assert moved(store, url, tmp_path)["kept"] == []
    assert contents_of(tmp_path) == LARGE


def test_an_edit_that_keeps_size_and_mtime_is_kept_too(store: Store, url: str, tmp_path: Path) -> None:
    store.write(f"{url}/a", b"theirs")
    moved(store, url, tmp_path)
    before = (tmp_path / "a").stat()
    os.utime(fill(tmp_path, {"a": b"my own"}) / "a", ns=(before.st_atime_ns, before.st_mtime_ns))
    moved(store, url, tmp_path)
    assert contents_of(tmp_path) == {"a": b"theirs"}
    assert [path.read_bytes() for path in state_of(tmp_path).glob("replaced-*/a")] == [b"my own"]


@pytest.mark.main
def test_a_database_in_use_is_not_replaced(store: Store, url: str, tmp_path: Path) -> None:
    store.write(f"{url}/games.db", b"another")
    with closing(sqlite3.connect(tmp_path / "games.db")) as database:
        database.executescript("PRAGMA journal_mode=WAL; CREATE TABLE games (id);")
        assert "a database in use" in moved(store, url, tmp_path, code=1)["failed_messages"][0]
    assert [path.name for path in tmp_path.iterdir()] == ["games.db"]


def test_an_open_database_with_an_empty_wal_is_not_replaced(store: Store, url: str, tmp_path: Path) -> None:
    store.write(f"{url}/games.db", b"another")
    with closing(sqlite3.connect(tmp_path / "games.db")) as database:
        database.executescript("PRAGMA journal_mode=WAL; CREATE TABLE games (id); PRAGMA wal_checkpoint(TRUNCATE);")
        assert "a database in use" in moved(store, url, tmp_path, code=1)["failed_messages"][0]
    assert (tmp_path / "games.db").read_bytes().startswith(b"SQLite")


def test_a_retry_uses_the_same_server_and_reports_deleted_files(store: Store, url: str, tmp_path: Path) -> None:
    source, place = fill(tmp_path / "source", {"a": b"a", "b": b"b"}), tmp_path / "my report.json"
    env = store.env | {"AWS_ENDPOINT_URL_S3": f"{store.gate.url}/another"}
    store.gate.fail(2, error(400, "Broken"), lambda asked: asked.method == "PUT")
    said = Command(env, source, url, "--endpoint", store.gate.url, "--report", place).ended().stderr
    (source / "b").unlink()
    done = Command(env, *shlex.split(said.split("`")[1])[2:], "--patience", 1).ended()
    assert (done.returncode, "1 no longer at the source" in done.stdout) == (0, True), done.stderr
    assert store.contents(url) == {"a": b"a"}


def test_a_retry_fails_again_if_a_parent_directory_is_unreadable(
    store: Store, url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(upload_dir, "walk", lambda *_: iter([Entry("a/", 0, problem="a/ cannot be read")]))
    with store.open(url) as bucket:
        direction = FromFolder(TransferJob(str(tmp_path), url, only=("a/b",)), bucket, login_access())
        assert [entry.name for entry in direction.entries()] == ["a/"]


def test_a_lasting_outage_aborts_the_transfer_and_the_retry_copies_everything(
    store: Store, url: str, tmp_path: Path
) -> None:
    source, place = fill(tmp_path / "source", FILES), tmp_path / "report.json"
    store.gate.fail(10**6, error(503, "SlowDown"), lambda asked: asked.method == "PUT")
    report = moved(store, source, url, "--patience", 0.3, "--report", place, code=1)
    assert "is not available: 503 SlowDown" in report["failed_messages"][-1]
    store.gate.reset()
    place.write_bytes(b"\xef\xbb\xbf" + place.read_bytes().replace(b"\n", b"\r\n"))
    moved(store, "--retry", place)
    assert store.contents(url) == FILES


def test_a_report_is_written_into_a_new_directory(store: Store, url: str, tmp_path: Path) -> None:
    report = moved(store, fill(tmp_path / "source", {"a": b"a"}), url, "--report", f"{tmp_path}/reports/")
    assert json.loads((tmp_path / "reports/result_all.json").read_bytes()) == report


def test_ctrl_c_leaves_a_report(store: Store, url: str, tmp_path: Path) -> None:
    def interrupt(asked: Asked, answer: Callable[[], Reply]) -> Reply:
        command.process.send_signal(signal.SIGINT)
        ended.wait(GENEROUS_SECONDS)
        return answer()

    ended = threading.Event()
    store.gate.fail(1, interrupt, lambda asked: asked.method == "PUT")
    command = Command(store.env, fill(tmp_path, FILES), url, "--json")
    assert command.report(1)["failed_messages"] == ["it was stopped"]
    ended.set()


def test_a_dry_run_counts_and_touches_nothing(store: Store, url: str, tmp_path: Path) -> None:
    fill(tmp_path, {"a.pt": bytes(2_000_000), "b.pt": b"b", "c.pt": b"new", "d.log": b"d"})
    store.write(f"{url}/b.pt", b"b")
    store.write(f"{url}/c.pt", b"old")
    said = Command(store.env, tmp_path, url, "--match", r"\.pt$", "--dry-run", "--limit", "1").ended().stdout
    assert said.splitlines()[:2] == [
        "would move 2 files, 1.9 MiB; 1 would replace existing files; 1 there already",
        "it would take about 2.0 s, at the egress limit",
    ]
    assert moved(store, url, tmp_path / "new/deeper", "--dry-run")["bytes"] == 4
    assert (store.gate.uploaded_bytes(url), (tmp_path / "new").exists()) == (0, False)


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (["docs"], "one source and one destination"),
        (["docs", "tests"], "one side must be a bucket"),
        (["docs", "ftp://a/b"], "is not a bucket"),
        (["nothing", "URL"], "there is no "),
        (["URL", "NEW"], "there is nothing at"),
        (["docs", "s3://no-such-bucket"], "NoSuchBucket"),
        (["docs", "URL", "--match", "*.pt"], "regular expression"),
        (["docs", "URL", "--limit", "fast"], "--limit"),
        (["docs", "URL", "--report", "/nonexistent/r.json"], "no directory /nonexistent"),
        (["docs", "URL", "--profile", "nobody"], "no profile nobody"),
        (["docs", "URL", "--nodes", "a", "--endpoint", "http://127.0.0.1:1"], "their own agent"),
        (["--retry", "README.md"], "is not a report"),
    ],
)
def test_a_usage_error_is_one_sentence(
    store: Store, url: str, tmp_path: Path, arguments: list[str], words: str
) -> None:
    done = Command(store.env, *({"URL": url, "NEW": tmp_path / "new"}.get(each, each) for each in arguments)).ended()
    assert (done.returncode, words in one_sentence(done.stderr)) == (2, True), done.stderr
    assert not (tmp_path / "new").exists()


@pytest.mark.main
def test_no_file_of_a_database_in_use_is_uploaded(store: Store, url: str, tmp_path: Path) -> None:
    """A log would stay in the bucket, and SQLite would replay it onto a later version."""
    (tmp_path / "latest.db").symlink_to("games.db")
    with closing(sqlite3.connect(tmp_path / "games.db")) as database:
        database.executescript("PRAGMA journal_mode=WAL; CREATE TABLE games (id);")
        moved(store, tmp_path, url, code=1)
    assert sorted(store.contents(url)) == []


def test_the_log_of_a_database_in_use_is_not_replaced(store: Store, url: str, tmp_path: Path) -> None:
    for name in ("games.db-wal", "games.db-shm"):
        store.write(f"{url}/{name}", b"another")
    with closing(sqlite3.connect(tmp_path / "games.db")) as database:
        database.executescript("PRAGMA journal_mode=WAL; CREATE TABLE games (id);")
        assert moved(store, url, tmp_path, "--overwrite", code=1)["moved_files"] == 0


def test_a_write_through_a_memory_map_is_sent(store: Store, url: str, tmp_path: Path) -> None:
    """Only the first write to a page changes the file's times."""
    with (fill(tmp_path, {"array": b"000"}) / "array").open("r+b") as file, mmap.mmap(file.fileno(), 0) as array:
        array[:] = b"old"
        moved(store, tmp_path, url)
        array[:] = b"new"
    moved(store, tmp_path, url)
    assert store.contents(url) == {"array": b"new"}


def test_nodes_agree_on_the_version_of_a_file_with_a_writer(tmp_path: Path) -> None:
    """They find a shared or an interrupted upload by it."""
    path = fill(tmp_path, {"array": b"000"}) / "array"
    versions = set()
    with path.open("r+b"):
        for _ in range(2):
            with closing(upload_dir.opened(str(path), login_access())) as source:
                versions.add(source.version)
    assert len(versions) == 1


def test_a_download_is_published_where_times_cannot_be_set(tmp_path: Path) -> None:
    state = DownloadState(str(tmp_path), str(tmp_path), login_access())
    with closing(DownloadPath(str(tmp_path), "a", login_access(), state)) as target:
        descriptor, name = target.temp_file()
        with open(descriptor, "wb", buffering=0) as file, patch("os.utime", side_effect=OSError(errno.EPERM, "")):
            file.write(b"one")
            target.publish(descriptor, target.folder, name, Info("a", 3, "etag"), overwrite=False)
    assert contents_of(tmp_path) == {"a": b"one"}


def test_a_download_removes_the_temp_file_of_a_killed_one(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(os, "O_TMPFILE")
    state = DownloadState(str(tmp_path), str(tmp_path), login_access())
    with closing(DownloadPath(str(tmp_path), "a", login_access(), state)) as target:
        with open(target.temp_file()[0], "wb") as killed:
            killed.write(b"unfinished")
        assert os.listdir(tmp_path) == []
        descriptor, name = target.temp_file()
        with open(descriptor, "wb", buffering=0) as file:
            file.write(b"one")
            target.publish(descriptor, target.folder, name, Info("a", 3, "etag"), overwrite=False)
    assert (contents_of(tmp_path), os.listdir(state.staging)) == ({"a": b"one"}, [])


@pytest.mark.root
def test_a_download_adds_no_directory_to_the_top_of_its_volume(store: Store, url: str, tmp_path: Path) -> None:
    store.write(f"{url}/a", b"one")
    with small_disk(tmp_path / "classes", 128) as volume:
        moved(store, url, volume / "cat")
        assert os.listdir(volume) == ["cat"]


def test_a_download_outlasts_another_one_to_its_directory(store: Store, url: str, tmp_path: Path) -> None:
    store.write(f"{url}/b", b"two")
    state = DownloadState(str(fill(tmp_path, {"a": b"my own"})), str(tmp_path), login_access())
    moved(store, url, tmp_path)
    with closing(DownloadPath(str(tmp_path), "a", login_access(), state)) as target:
        descriptor, name = target.temp_file()
        with open(descriptor, "wb"):
            kept = target.publish(descriptor, target.folder, name, Info("a", 0, "etag"), overwrite=False)
    assert (contents_of(tmp_path), Path(kept).read_bytes()) == ({"a": b"", "b": b"two"}, b"my own")
