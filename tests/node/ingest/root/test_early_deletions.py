"""A replica stays deleted although the user was faster than its protective hard link, or than its commit."""

import asyncio
import shutil
from contextlib import closing
from dataclasses import replace
from unittest.mock import AsyncMock, MagicMock

import pytest

from node.agent.agent import Agent
from node.ingest.files.pacing import CopyPacing
from node.ingest.root import vacancies
from node.ingest.root.checkpoints.ingest import CheckpointIngestor
from protocol.values import MODIFIED
from storage.blobstore.replica_links import ReplicaLinks
from storage.blobstore.revalidation import Confidence
from tests.support.disks.blobstores import OLD, Bench
from tests.support.disks.folders import PATH, bring, write_folder

MEMBER = f"{PATH}model.safetensors"


@pytest.fixture
def bench(tmp_path, monkeypatch):
    monkeypatch.setattr(ReplicaLinks, "protect", lambda *_: None)
    return Bench(tmp_path)


def deliver(bench):
    """Receive and publish a directory. Return its record and its location."""
    origin = Bench(bench.root.parent / "origin")
    write_folder(origin.root / PATH)
    [published] = bench.publish(bring(origin, bench, origin.blobstore.accept_folder(PATH)), PATH).done
    return published


def read_reports_clean_up(bench, place):
    assert bench.blobstore.revalidator.open(place, Confidence.SAME) is None
    agent = MagicMock(blobstore=bench.blobstore, store=bench.store, stage=0)
    Agent._withdrawn_from_thread(agent, *bench.withdrawn.pop())
    return agent.post_from_thread.call_args.args[0].vacated


def test_a_linked_directory_that_is_being_deleted_is_reported_as_a_clean_up(tmp_path):
    """Otherwise the clean-up of an earlier version lets it return, or a rewrite of the same bytes never arrives."""
    bench = Bench(tmp_path)
    _, place = deliver(bench)
    assert bench.blobstore.revalidator.links.has_link(PATH)
    (bench.root / MEMBER).unlink()
    assert read_reports_clean_up(bench, place)


def returns_after_slow_deletion(bench):
    _, place = deliver(bench)
    (bench.root / MEMBER).unlink()
    is_reported = read_reports_clean_up(bench, place)
    shutil.rmtree(bench.root / PATH)
    deliver(bench)
    return (bench.root / PATH).exists() or not is_reported


def test_a_directory_that_is_read_during_its_deletion_does_not_return(bench):
    assert not returns_after_slow_deletion(bench)


@pytest.mark.costly
def test_a_directory_that_is_read_during_its_deletion_does_not_return_to_a_replicas_directory(bench):
    bench.store.replica_folders = ("checkpoints/",)
    assert not returns_after_slow_deletion(bench)


def test_an_inspection_during_a_deletion_reports_a_clean_up(bench):
    record, place = deliver(bench)
    (bench.root / MEMBER).unlink()
    context = MagicMock(root=bench.root, blobstore=bench.blobstore)
    context.manifest.place = bench.manifest.places.get
    versions = [replace(record, meta=((MODIFIED, place.mtime_ns),))]
    with closing(CheckpointIngestor(context, CopyPacing(), lambda: False)) as folders:
        folders._is_safe_rest(PATH[:-1], folders._inspect(PATH[:-1], False, versions))
    assert context.post.call_args.args[0].vacated


def test_a_truncated_member_is_no_clean_up(bench):
    _, place = deliver(bench)
    (bench.root / MEMBER).write_bytes(b"")
    assert not read_reports_clean_up(bench, place)


def test_the_deletion_of_a_local_put_is_no_clean_up(bench):
    _, place = deliver(bench)
    bench.manifest.places[PATH] = replace(place, published=False)
    (bench.root / MEMBER).unlink()
    assert not read_reports_clean_up(bench, place)


def test_a_read_during_the_deletion_of_an_original_reports_the_emptied_path(bench):
    """Another host's version of the directory would otherwise take the path, and cancel the deletion."""
    write_folder(bench.root / PATH)
    place = bench.blobstore.accept_folder(PATH).place
    bench.manifest.places[PATH] = place
    (bench.root / MEMBER).unlink()
    assert read_reports_clean_up(bench, place)


def test_a_missing_file_is_a_clean_up_only_if_a_user_removed_it_last(bench):
    [(_, place)] = bench.publish(bench.arrive(OLD)).done
    del bench.manifest.places[place.path]
    bench.blobstore.unlink([place])
    assert not read_reports_clean_up(bench, place)
    [(_, place)] = bench.publish(bench.arrive(OLD)).done
    (bench.root / place.path).unlink()
    assert read_reports_clean_up(bench, place)


def test_a_deletion_is_reported_after_the_commit_of_its_replica(bench, monkeypatch):
    monkeypatch.setattr(vacancies, "POLL_SECONDS", 0)
    is_naming = [False, True, True]
    propagation = MagicMock(states_at=lambda path: [path])
    propagation.ctx.is_naming = lambda _: is_naming.pop()
    ingestor = MagicMock(root=bench.root, blobstore=bench.blobstore, committed=AsyncMock())
    ingestor.manifest.fact.return_value = '[["x", 0, false]]'
    was_early = []
    ingestor.missing.check = AsyncMock(side_effect=lambda _: was_early.append(any(is_naming)))
    collected = vacancies.Vacancies(ingestor, propagation, lambda: 0)
    asyncio.run(collected._report(collected._burst))
    assert was_early == [False]
    assert ingestor.post.call_args.args[0].path == "x"
