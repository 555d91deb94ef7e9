"""Parsing of URLs and listings, and the partitioning and reporting of transfers."""

import random
import tracemalloc
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from itertools import permutations, product
from pathlib import Path

import pytest
from hypothesis import given, seed
from hypothesis import strategies as st

from node.base.host.proxy import proxy_url
from node.commands.workflows.transfer_progress import progress_lines
from node.copying.bucket_jobs import listing, upload_dir
from node.copying.bucket_jobs.jobs import Chunk, State, TransferJob
from node.copying.bucket_jobs.markers import without_markers
from node.copying.bucket_jobs.partition import Entry, Partition
from node.copying.bucket_jobs.reports import report_of
from node.copying.mirror.endpoint.access import login_access
from node.objectstore.locations import Location, read_location
from node.objectstore.opening import open_bucket
from node.objectstore.values import BucketDeniedError, BucketError, Info
from tests.support.clusters.transfers import MIB, fill
from tests.support.servers.gates import Asked, Gate, Reply

pytestmark = pytest.mark.system

TEAM = ["a", "b", "c", "d"]


@pytest.mark.main
def test_a_url_is_taken_literally() -> None:
    assert read_location("S3://b/a b+c%20?#/") == Location("s3", "b", "a b+c%20?#/")
    assert read_location("az://firm@box/x", "host:1/") == Location("az", "box", "x", "https://host:1", account="firm")
    assert [read_location("gs://b/a").holds(read_location(f"gs://b/{key}")) for key in ("a", "a/b", "ab", "")] == [
        *(True, True, False, False)
    ]


@pytest.mark.main
@pytest.mark.parametrize("text", ["s3:/b", "s3://", "s3://key:secret@b", "s3://b/a/../c", "s3://a b", "http://b/a"])
def test_an_invalid_url_is_rejected_without_echoing_its_secret(text: str) -> None:
    with pytest.raises(ValueError, match=r"bucket|address") as refusal:
        read_location(text)
    assert "secret" not in str(refusal.value)


@pytest.mark.main
def test_any_text_round_trips_as_a_url_or_is_rejected() -> None:
    chance, read = random.Random(1), 0
    for _ in range(5_000):
        with suppress(ValueError):
            rest = "".join(chance.choices(["b", "/", ".", "@", " ", "ä", "\n", "%"], [9, 3, 1, 1, 1, 1, 1, 1], k=6))
            location = read_location(f"{chance.choice(['s3', 'az'])}://{rest}")
            read += 1
            assert read_location(str(location)) == location
    assert 1_000 < read < 4_000


@pytest.fixture
def gate() -> Iterator[Gate]:
    made = Gate(0, "s3")
    yield made
    made.close()


def count_listed(gate: Gate, pages: int) -> int:
    """Count the objects of a mock bucket with pages of 1,000 names, each followed by an empty page."""

    def page(asked: Asked, _: object) -> Reply:
        number = int(asked.query.get("continuation-token", 0))
        said = "<Size>1</Size><LastModified>2026-01-01T00:00:00.000Z</LastModified>"
        rows = "".join(
            f"<Contents><Key>{number}/{at}+%2B</Key>{said}</Contents>" for at in range(1000 * (1 - number % 2))
        )
        more = f"<IsTruncated>{str(number + 1 < 2 * pages).lower()}</IsTruncated>"
        more += f"<NextContinuationToken>{number + 1}</NextContinuationToken>"
        return Reply(
            200, {}, f"<ListBucketResult><EncodingType>url</EncodingType>{rows}{more}</ListBucketResult>".encode()
        )

    gate.rule = page
    with open_bucket(read_location("s3://b", gate.url), env={"HOME": "/nonexistent"}, anonymous=True) as bucket:
        return sum(info.key.endswith(" +") for info in bucket.objects(""))


def test_a_listing_continues_after_empty_pages_with_one_page_in_memory(gate: Gate) -> None:
    count_listed(gate, 1)  # this loads the SDK
    tracemalloc.start()
    try:
        assert count_listed(gate, 20) == 20_000
        assert tracemalloc.get_traced_memory()[1] < 3 * MIB  # all names would take 4 MiB
    finally:
        tracemalloc.stop()


@pytest.mark.main
@pytest.mark.parametrize(
    "content",
    [
        b"<html>a login page</html>",
        b"",
        b"<ListBucketResult><IsTruncated>true</IsTruncated></ListBucketResult>",
        b"<ListBucketResult><Contents><Key>a</Key></Contents></ListBucketResult>",
    ],
)
def test_an_incomplete_listing_is_not_mistaken_for_an_empty_one(gate: Gate, content: bytes) -> None:
    gate.rule = lambda asked, _: Reply(200, {}, content)
    bucket = open_bucket(read_location("s3://b", gate.url), env={"HOME": "/nonexistent"}, anonymous=True)
    with bucket, pytest.raises(BucketError, match=r"like an object store|does not name the next page"):
        list(bucket.objects(""))


@pytest.mark.main
def test_a_directory_of_any_size_is_walked_in_bucket_order(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(upload_dir, "SORTED_MAX", 4)
    names = ["a/b", "a.txt", "a0", "a b", "B", "ä", "line\nend", "\U0001f600", "\uff5e", *map(str, range(15))]
    fill(tmp_path, dict.fromkeys([*names, ".spore/store", ".spore-part-1/x"], b""))
    assert [entry.name for entry in upload_dir.walk(str(tmp_path), login_access())] == sorted(names, key=str.encode)


def owners(team: list[str], entries: list[Entry], **rates: int) -> list[str]:
    partition = Partition(team, rates, by_name=False)
    return [node for entry in entries for node in partition.owners(entry)]


@pytest.mark.main
def test_partitions_are_balanced_follow_the_limits_and_spread_a_dead_nodes_work() -> None:
    entries = [Entry("large", 8000 * MIB)]
    first = owners(TEAM, entries)
    assert Counter(first) == dict.fromkeys(TEAM, 250)
    assert Counter(owners(["a", "b"], entries, a=3, b=1)) == {"a": 750, "b": 250}
    for living in (["a", "b", "c"], ["a", "c"]):
        left = Counter(now for then, now in zip(first, owners(living, entries), strict=True) if then not in living)
        assert max(left.values()) < 1.15 * left.total() / len(living)


@pytest.mark.main
def test_an_artifact_is_assigned_to_its_holders() -> None:
    assert set(owners(TEAM, [Entry("a", 100 * MIB, holders=("b", "d", "other"))])) == {"b", "d"}
    assert len(owners(TEAM, [Entry("a", 100 * MIB, holders=("other",))])) == 1


@pytest.mark.main
def test_progress_shows_the_total_and_each_node() -> None:
    ours = State(phase="moving", view="v", size_bytes=100 * MIB, counted=True, done_bytes=30 * MIB, flying_bytes=MIB)
    ours.chunks, ours.trouble = [Chunk(0, 1, 9 * MIB, 3)], "s3://b is not available"
    states = {"a": ours, "dead": State(view="v", chunks=[Chunk(0, 1, 5 * MIB, 1)])}
    assert [" ".join(line.split()) for line in progress_lines(states, ["a"], {"a": 3 * MIB})] == [
        "31%, 31.0 MiB of 100.0 MiB, 4 files moved, 3.0 MiB/s, 23 s left",
        "a 10.0 MiB 3.0 MiB/s s3://b is not available",
        "dead 5.0 MiB 0 B/s unreachable",
    ]


@pytest.mark.main
def test_the_rate_in_a_report_is_computed_as_in_osmos_example() -> None:
    state = State(chunks=[Chunk(1741290915889, 1741290920902, 104857600, 100)])
    assert report_of(TransferJob("a", "s3://b"), {"n": state}, [])["benchmark_results"][0]["average_mbps"] == 159


@pytest.mark.main
@pytest.mark.parametrize(
    "said", [None, [], {"source": 1, "destination": ""}, {"source": "", "destination": "", "new": 1}]
)
def test_an_invalid_job_is_rejected(said: object) -> None:
    with pytest.raises(ValueError, match=r"\w"):
        TransferJob.read(said)


@pytest.mark.main
@seed(1)
@given(st.lists(st.tuples(st.text("a./0", min_size=1, max_size=4), st.integers(0, 1)), unique_by=lambda row: row[0]))
def test_directory_markers_are_recognized_in_any_order(rows: list[tuple[str, int]]) -> None:
    def is_marker(key: str) -> bool:
        return key.endswith("/") or any(other.startswith(f"{key}/") for other, _ in rows)

    found = [info.key for info in without_markers(Info(key, size, "") for key, size in rows)]
    assert sorted(found) == sorted(key for key, size in rows if size or not is_marker(key))


@pytest.mark.main
@pytest.mark.parametrize(
    ("spared", "host", "is_direct"),
    [
        ("a.test, b.test", "s3.b.test", True),
        ("b.test", "ab.test", False),
        ("b.test:9000", "b.test", True),
        ("b.test:9001", "b.test", False),
        ("10.0.0.0/8", "10.1.2.3", True),
        ("10.0.0.0/8,", "11.1.2.3", False),
    ],
)
def test_no_proxy_lists_domains_ports_and_networks(spared: str, host: str, is_direct: bool) -> None:
    env = {"HTTP_PROXY": "proxy.test:3128", "NO_PROXY": spared}
    assert proxy_url(env, "http", host, 9000) == ("" if is_direct else "proxy.test:3128")


@pytest.mark.main
@pytest.mark.parametrize("is_denied", [False, True])
def test_a_listing_in_any_order_never_hides_an_object(is_denied: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    def objects(keys: tuple[str, ...]) -> Iterator[Info]:
        yield from (Info(key, 1, "") for key in keys[: -1 if is_denied else None])
        if is_denied:
            raise BucketDeniedError("no")

    for keys, lookups, ahead, kept in product(permutations("abcd", 3), permutations("abcd"), (1, 4), (1, 2, 4)):
        monkeypatch.setattr(listing, "AHEAD_MAX", ahead)
        monkeypatch.setattr(listing, "KEPT_MAX", kept)
        found = listing.Listing(objects(keys))
        for key in lookups:
            info, is_conclusive = found.take(key)
            assert info == (Info(key, 1, "") if is_conclusive and key in keys else None)
            assert is_conclusive or is_denied or min(ahead, kept) <= len(keys)


@pytest.mark.main
def test_an_upload_lists_no_more_than_its_files_justify() -> None:
    objects = (Info(f"{number:06}", 1, "") for number in range(10**6))
    found = listing.Listing(objects)
    assert all(found.take(f"{number:06}")[0] for number in range(0, 1000, 10))
    assert [found.take(f"new{number}") for number in range(40)] == [(None, False)] * 40
    assert int(next(objects).key) <= 1000 + 40 * listing.AHEAD_MAX
