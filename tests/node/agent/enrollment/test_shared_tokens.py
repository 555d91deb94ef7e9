"""A join waits only for the token documents that can tell its issuer something new."""

import asyncio
import json
import time
from dataclasses import replace
from pathlib import Path
from unittest.mock import MagicMock

import pytest

from node.agent.enrollment.documents import SignedFolder
from node.agent.enrollment.shared_tokens import DAY_SECONDS, SharedTokens
from node.peers.pki.token_entries import Join, TokenEntry
from node.peers.pki.tokens import TokenStore
from protocol.gossip.documents import split
from tests.support.core.cores import record

TOKEN = TokenEntry("00", "check", 100, 2_000_000, True)
FORGED = "null"


class Issuers:
    """Two issuers with one manifest, and a token that 50 nodes have used. A document is its payload's JSON."""

    def __init__(self, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.documents: dict[str, str] = {}
        self.verified: list[str] = []
        monkeypatch.setattr(time, "time", lambda: 1_000_000)
        monkeypatch.setattr(SignedFolder, "publish", self._publish)
        monkeypatch.setattr("node.agent.enrollment.documents.unseal", self._unseal)
        self.stores = {node: TokenStore(folder / node) for node in "ab"}
        self.running: dict[str, SharedTokens] = {}
        self.start("a")
        self.start("b")
        self.spread(replace(TOKEN, joins=tuple(Join(f"spot{number}", "key", 1) for number in range(50))))
        asyncio.run(self.running["a"].exchange(50))
        self.spread(TOKEN)

    def start(self, node: str) -> None:
        context = MagicMock(token_store=self.stores[node], node=node)
        context.manifest.thread_catalog.below = self._below
        self.running[node] = SharedTokens(context)

    def spread(self, fact: TokenEntry) -> TokenEntry:
        """Store a fact on a, let both issuers do what a join waits for, and return b's entry."""
        self.verified.clear()
        self.stores["a"].merge([("aa", fact)])
        for issuer in [*self.running.values()] * 2:
            asyncio.run(issuer.exchange())
        return self.stores["b"].entries()["aa"]

    async def _publish(self, name: str, payload: object) -> None:
        assert name not in self.documents
        self.documents[name] = json.dumps(payload)
        for issuer in self.running.values():
            issuer.on_document(name)

    def _unseal(self, _identity: object, _purpose: str, document: str) -> object:
        self.verified.append(document)
        return json.loads(document)

    def _below(self, prefix: str, _limit: int) -> list[object]:
        names = [name for name in self.documents if f"{name}/".startswith(f"{prefix}/")]
        return [record(page, 0, "a", meta=meta) for name in names for page, meta in split(name, self.documents[name])]


@pytest.fixture
def issuers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Issuers:
    return Issuers(tmp_path, monkeypatch)


def test_a_join_and_a_revocation_spread_without_a_read_of_earlier_joins(
    issuers: Issuers, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert issuers.spread(replace(TOKEN, joins=(Join("new", "key", 2),))).uses_left == 49
    assert len(issuers.verified) == 2

    monkeypatch.setattr(time, "time", lambda: 1_000_000 + DAY_SECONDS)
    assert issuers.spread(replace(TOKEN, joins=(Join("tomorrow", "key", 3),))).joins[-1].node == "tomorrow"
    assert len(issuers.verified) == 2

    issuers.start("b")
    issuers.spread(TOKEN)
    assert len(issuers.verified) == 1
    assert issuers.spread(replace(TOKEN, revoked=True)).revoked


def test_the_first_join_after_a_start_sees_all_that_the_store_lacks(issuers: Issuers) -> None:
    del issuers.running["b"]
    issuers.spread(replace(TOKEN, revoked=True, joins=(Join("new", "key", 2),)))
    issuers.start("b")
    asyncio.run(issuers.running["b"].exchange())
    entry = issuers.stores["b"].entries()["aa"]
    assert (entry.revoked, entry.uses_left) == (True, 49)


def test_a_stored_join_without_a_valid_document_is_published_in_the_background(issuers: Issuers) -> None:
    (forged,) = [name for name in issuers.documents if "/spot7-" in name]
    issuers.documents[forged] = FORGED
    issuers.start("b")
    before = set(issuers.documents)

    async def follow() -> None:
        following = asyncio.create_task(issuers.running["b"].follow_tokens())
        async with asyncio.timeout(10):
            while set(issuers.documents) == before:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
        following.cancel()

    asyncio.run(follow())
    assert set(issuers.documents) - before == {forged.removesuffix("a") + "b"}
