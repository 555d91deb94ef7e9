"""The search for deleted replicas rests in proportion to its work."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from node.agent.delivery import deleted_replicas


class Ended(Exception):
    """Raised to end the task."""


@pytest.mark.parametrize(
    ("files", "search_seconds", "rest_seconds"),
    [
        pytest.param(5, 10.0, 0.2, id="a stalled disk"),
        pytest.param(10_000, 0.5, 10.0, id="many files"),
        pytest.param(100_000, 100.0, 600.0, id="many files on NFS"),
    ],
)
def test_the_rest_follows_the_work_of_a_search(monkeypatch, files, search_seconds, rest_seconds):
    context = Mock(ingestor=AsyncMock(), manifest=AsyncMock())
    context.manifest.queries.places.side_effect = [[Mock()] * files, []]
    directories = AsyncMock(trees=Mock(notes={}))
    sleep = AsyncMock(side_effect=Ended)
    monkeypatch.setattr(deleted_replicas, "next_poll", AsyncMock())
    monkeypatch.setattr(deleted_replicas, "time", Mock(monotonic=Mock(side_effect=[0.0, search_seconds])))
    monkeypatch.setattr(asyncio, "sleep", sleep)
    with pytest.raises(Ended):
        asyncio.run(deleted_replicas.find_deleted(context, directories))
    assert sleep.call_args.args == (pytest.approx(rest_seconds),)
