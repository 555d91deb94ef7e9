"""Data that only a bucket has is on the list of problems. The core is real, and the bucket is a local server."""

import asyncio
import math
import time
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import MagicMock, Mock

import pytest

from node.agent.health import local_problems
from node.backup import survey
from node.backup.bucket_copy import BucketCopy
from node.backup.streams.archive import StreamArchive
from node.backup.streams.targets import BucketTarget
from node.backup.survey import BucketSurvey
from node.backup.uploads import Uploads
from node.backup.verified_cache import VerifiedCache
from node.objectstore.values import InMemory
from node.reader.backups.layout import Snapshot, folder_of, part_key
from protocol.alerts.values import Event, Problem
from protocol.chunks import digest_of
from protocol.fleet import LIVE, ExternalStorage, Kind
from protocol.placement.backup import path_in
from protocol.retention.versions.conflicts import set_apart
from protocol.retention.versions.lineage import LINEAGE
from protocol.values import NO_DIGEST, Record, State
from tests.support.components.stream_backups import STREAM, records_of
from tests.support.core.cores import NOW, Bench, fleet, holding
from tests.support.servers.buckets import STORES, Store

pytestmark = pytest.mark.system

DAY = 24 * 3600
GAMES = Kind("game", paths=("games/**",), namespace="node", strategy="broadcast")
GAME = Record("game/gamma/games/1.npz", NOW << 16, "gamma", *digest_of(b"1"), 1)
TOMBSTONE = Record(GAME.name, GAME.hlc + 1, "gamma", NO_DIGEST, NO_DIGEST, 0, state=State.DELETED)
FORMER = replace(GAME, meta=((LINEAGE, "1" * 16),))
REPLACEMENT = Record(GAME.name, GAME.hlc + 1, "gamma", *digest_of(b"2"), 1, meta=((LINEAGE, "2" * 16),))
DATABASE = "game/gamma/games/play.db"
SNAPSHOT = [replace(each, name=each.name.replace(STREAM, DATABASE), origin="gamma") for each in records_of(1, 0)]


@pytest.fixture(scope="module")
def store() -> Iterator[Store]:
    with STORES["s3"]() as server:
        yield server


@pytest.fixture
def copy(store: Store) -> Iterator[BucketCopy]:
    with store.open(store.new_bucket()) as bucket:
        yield BucketCopy(bucket)


class Surveyor:
    """The node alpha. Its peer beta is up, and gamma is gone."""

    def __init__(self, copy: BucketCopy, kind: Kind = GAMES, folder: str = "") -> None:
        self.copy = copy
        self.storage = ExternalStorage("s3://bucket", "", LIVE, folder=folder)
        self.bench = Bench("alpha", fleet(kinds=(kind, Kind("model")))).boot().connect("beta")
        self.agent = Mock(node="alpha", core=self.bench.core, fleet=self.bench.fleet)
        self.agent.manifest.queries.stream_stamps = lambda: asyncio.sleep(0, [(DATABASE, 0)])
        sending = Mock(open=lambda: asyncio.sleep(0, copy), run=asyncio.to_thread, target=BucketTarget(copy.bucket))
        self.survey = BucketSurvey(self.agent, self.storage, sending)
        self.agent.external.buckets.each = {self.storage: SimpleNamespace(survey=self.survey)}

    def upload(self, record: Record, content: bytes = b"1") -> None:
        self.copy.put(record, path_in(self.storage, record, True), True, InMemory(content))

    def upload_snapshot(self, records: list[Record] = SNAPSHOT) -> StreamArchive:
        archive = StreamArchive(BucketTarget(self.copy.bucket), folder_of(DATABASE))
        for number, record in enumerate(records):
            archive.target.write(archive.folder + part_key(record.digest), InMemory(b"%d" % number))
        archive.add_snapshot(Snapshot(tuple(records)))
        return archive

    def learn(self, holder: str, *records: Record) -> None:
        self.bench.told("beta", *records, *(holding(holder, 0)._replace(digest=record.digest) for record in records))
        self.bench.settle()

    def problems(self, after_seconds: int = 3600) -> list[Problem]:
        self.bench.core.ctx.now_ms = int(time.time() + after_seconds) * 1000
        asyncio.run(self.survey.survey())
        return list(local_problems._stranded(self.agent))


@pytest.mark.parametrize("folder", ["", "games"])
@pytest.mark.parametrize("is_known", [False, True])
def test_a_game_file_is_reported_until_a_running_node_has_it(copy: BucketCopy, is_known: bool, folder: str) -> None:
    alpha = Surveyor(copy, folder=folder)
    alpha.upload(GAME)
    alpha.learn("gamma", *[GAME] * is_known)
    (problem,) = alpha.problems()
    assert (problem.code, problem.remedy, problem.severity) == (Event.NOT_DELIVERED, "spore adopt s3://bucket", "error")
    assert GAME.name in problem.message
    alpha.learn("beta", GAME)
    assert alpha.survey.stranded() == []


@pytest.mark.main
@pytest.mark.parametrize("known", [[], SNAPSHOT[1:], SNAPSHOT])
def test_a_database_is_reported_until_running_nodes_have_it(copy: BucketCopy, known: list[Record]) -> None:
    alpha = Surveyor(copy)
    alpha.upload_snapshot()
    alpha.learn("gamma", *known)
    (problem,) = alpha.problems()
    assert DATABASE in problem.message
    alpha.learn("beta", *SNAPSHOT)
    assert alpha.survey.stranded() == []


@pytest.mark.main
def test_a_kind_that_no_node_wants_causes_only_a_warning(copy: BucketCopy) -> None:
    alpha = Surveyor(copy, Kind("game", namespace="node"))
    alpha.upload(GAME)
    assert [problem.severity for problem in alpha.problems()] == ["warning"]


@pytest.mark.main
def test_data_that_adopt_would_skip_is_not_reported(copy: BucketCopy) -> None:
    alpha = Surveyor(copy)
    copy.bucket.put(f"{copy.keys.prefix}game/gamma/foreign.txt", b"text")
    alpha.upload(GAME)
    alpha.upload(TOMBSTONE)
    alpha.upload(replace(GAME, name=DATABASE, hlc=SNAPSHOT[-1].hlc))
    archive = alpha.upload_snapshot()
    archive.mark_removed(*archive.inventory.verified)
    assert alpha.problems() == []


@pytest.mark.main
def test_delivered_deleted_and_expired_data_costs_only_the_listing(copy: BucketCopy, monkeypatch) -> None:
    alpha = Surveyor(copy, replace(GAMES, expire_after_seconds=60))
    delivered, expired = (replace(GAME, name=f"game/gamma/games/{name}.npz") for name in "ab")
    for record in (GAME, delivered, expired):
        alpha.upload(record)
    alpha.upload_snapshot()
    alpha.learn("beta", delivered, *SNAPSHOT)
    later_ms = int(time.time() + 3600) * 1000
    alpha.bench.has(replace(TOMBSTONE, hlc=later_ms << 16))
    for request in ("stat", "get", "read"):
        monkeypatch.setattr(copy.bucket, request, Mock(side_effect=AssertionError(request)))
    assert alpha.problems() == []


@pytest.mark.main
def test_a_later_version_of_the_same_size_is_reported(copy: BucketCopy) -> None:
    alpha = Surveyor(copy)
    earlier = Record(GAME.name, GAME.hlc - 1, "gamma", *digest_of(b"0"), 1)
    alpha.learn("beta", earlier)
    alpha.upload(GAME)
    alpha.upload(earlier)  # as its holder does
    assert alpha.problems()


@pytest.mark.main
def test_a_version_that_a_replacement_machine_has_outranked_is_reported(copy: BucketCopy) -> None:
    alpha = Surveyor(copy)
    alpha.upload(FORMER)
    alpha.learn("beta", REPLACEMENT)
    alpha.upload(REPLACEMENT, b"2")  # as its holder does
    assert alpha.problems()
    assert alpha.problems(3 * DAY)
    assert alpha.problems(6 * DAY)
    alpha.learn("beta", set_apart(FORMER, "gamma"))
    assert alpha.problems(6 * DAY) == []


@pytest.mark.main
def test_a_version_whose_successor_was_lost_is_reported(copy: BucketCopy) -> None:
    alpha = Surveyor(copy)
    alpha.upload(FORMER)
    alpha.learn("gamma", replace(REPLACEMENT, meta=FORMER.meta))
    assert alpha.problems()


@pytest.mark.main
@pytest.mark.parametrize("deleted", [GAME.name, f"{GAME.name}~gamma"])
def test_a_machines_versions_are_not_reported_after_a_deletion(copy: BucketCopy, deleted: str) -> None:
    alpha = Surveyor(copy)
    alpha.upload(replace(FORMER, hlc=GAME.hlc - 1))
    alpha.upload(FORMER)
    alpha.learn("beta", REPLACEMENT)
    alpha.upload(REPLACEMENT, b"2")
    alpha.problems()
    assert alpha.survey.stranded() == [FORMER]
    alpha.upload(replace(TOMBSTONE, name=deleted, hlc=GAME.hlc + 2))
    assert alpha.problems() == []


@pytest.mark.main
@pytest.mark.parametrize("writer", [FORMER, REPLACEMENT], ids=["same machine", "replacement"])
def test_a_snapshot_replaces_only_its_own_machines_version(copy: BucketCopy, writer: Record) -> None:
    alpha = Surveyor(copy)
    snapshot = [*SNAPSHOT[:-1], replace(SNAPSHOT[-1], meta=(*SNAPSHOT[-1].meta, *writer.meta))]
    alpha.upload(Record(DATABASE, GAME.hlc - 1, "gamma", *digest_of(b"3"), 1, meta=FORMER.meta), b"3")
    alpha.upload_snapshot(snapshot)
    alpha.upload(replace(REPLACEMENT, name=DATABASE, hlc=snapshot[-1].hlc, meta=()), b"2")
    alpha.learn("beta", *snapshot)
    assert bool(alpha.problems()) is (writer is REPLACEMENT)


@pytest.mark.main
def test_old_versions_are_neither_reported_nor_read_again(copy: BucketCopy, monkeypatch) -> None:
    alpha = Surveyor(copy)
    successor = replace(REPLACEMENT, meta=FORMER.meta)
    alpha.upload(FORMER)
    alpha.upload(successor, b"2")
    alpha.learn("beta", successor)
    assert alpha.problems(2 * DAY) == []
    monkeypatch.setattr(survey, "REMEMBERED_MAX", 0)
    assert alpha.problems(2 * DAY) == []
    monkeypatch.setattr(copy.bucket, "stat", Mock(wraps=copy.bucket.stat))
    assert alpha.problems(2 * DAY) == []
    assert copy.bucket.stat.call_count == 1  # the newest version


@pytest.mark.main
@pytest.mark.parametrize("folder", ["", "games"])
@pytest.mark.parametrize(
    ("expire_after", "age"),
    [(None, 0), (DAY, 2 * DAY), (None, 121 * DAY), (365 * DAY, 121 * DAY)],
    ids=["record on its way", "expired", "deletion forgotten", "deletion forgotten before expiry"],
)
def test_unknown_data_is_not_read_if_its_age_explains_it(
    copy: BucketCopy, monkeypatch, expire_after: int | None, age: int, folder: str
) -> None:
    alpha = Surveyor(copy, replace(GAMES, expire_after_seconds=expire_after), folder)
    alpha.upload(GAME)
    alpha.upload_snapshot()
    for request in ("stat", "get", "read"):
        monkeypatch.setattr(copy.bucket, request, Mock(side_effect=AssertionError(request)))
    assert alpha.problems(age) == []


@pytest.mark.main
def test_a_node_withdraws_its_findings_when_another_takes_over(copy: BucketCopy, monkeypatch) -> None:
    monkeypatch.setattr(survey, "PAUSE_SECONDS", 0)
    alpha = Surveyor(copy)
    alpha.upload(GAME)
    assert alpha.problems()
    alpha.survey._pause_seconds = 0
    with pytest.raises(EOFError):
        asyncio.run(alpha.survey.run(Mock(side_effect=[False, EOFError])))
    assert alpha.survey.stranded() == []


@pytest.mark.main
@pytest.mark.parametrize("is_guest", [False, True])
def test_a_guest_knows_too_few_records_to_survey(is_guest: bool) -> None:
    bench = Bench().boot()
    bench.core.ctx.scope = Mock() if is_guest else None
    uploads = Mock(context=Mock(node="alpha", core=bench.core, fleet=bench.fleet))
    uploads.uploader_set.able = [Mock(node="alpha")]
    assert Uploads._is_surveyor(uploads) is not is_guest


@pytest.mark.main
def test_foreign_objects_delay_the_next_survey_by_a_day_at_most(copy: BucketCopy, monkeypatch) -> None:
    monkeypatch.setattr(survey, "READ_SECONDS", 58 * DAY)
    alpha = Surveyor(copy)
    copy.bucket.put(f"{copy.keys.prefix}game/gamma/foreign.txt", b"text")
    monkeypatch.setattr(copy.bucket, "stat", Mock(wraps=copy.bucket.stat))
    assert alpha.problems() == alpha.problems() == []
    monkeypatch.setattr(survey, "asyncio", Mock(sleep=Mock(side_effect=EOFError)))
    with pytest.raises(EOFError):
        asyncio.run(alpha.survey.run(Mock()))
    survey.asyncio.sleep.assert_called_once_with(DAY)
    assert copy.bucket.stat.call_count == 1


@pytest.mark.main
def test_an_object_is_read_again_once_it_has_changed(copy: BucketCopy) -> None:
    alpha = Surveyor(copy)
    copy.bucket.put(copy.keys.newest(GAME.name, GAME), b"foreign")
    assert alpha.problems() == []
    alpha.upload(GAME)
    assert alpha.problems()


@pytest.mark.main
def test_a_listing_confirms_no_object_that_was_overwritten(copy: BucketCopy, tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(Uploads, "path_of", lambda *_: GAME.name)
    monkeypatch.setattr("node.backup.sending.BucketIo._open", lambda _: copy)
    copy.put(GAME, GAME.name, True, InMemory(b"1"))

    async def body() -> None:
        context = MagicMock(**{"manifest.versions.return_value": [GAME]})
        uploads = Uploads(context, ExternalStorage("s3://bucket", "", ""), VerifiedCache(tmp_path))
        with closing(uploads.sending), closing(uploads.cache), uploads.asking([GAME]) as (item,):
            await uploads.sending.open()
            await uploads._advance(item)
            assert await uploads.unlisted([GAME], math.inf) == []
            copy.bucket.put(copy.keys.newest(GAME.name, GAME), b"2", replaces="anything")
            assert await uploads.unlisted([GAME], math.inf) == [GAME]
            uploads.forget()
            assert not uploads.cache.etag(uploads.key, GAME.key)

    asyncio.run(body())
