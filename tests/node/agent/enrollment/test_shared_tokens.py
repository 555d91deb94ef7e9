"""An issuer reads only the token documents that have changed."""

import asyncio
import time
from dataclasses import replace
from pathlib import Path
from unittest.mock import MagicMock

import pytest

from node.agent.enrollment.documents import SignedFolder
from node.agent.enrollment.shared_tokens import DAY_SECONDS, SharedTokens
from node.peers.pki.token_entries import Join, TokenEntry
from node.peers.pki.tokens import TokenStore
from protocol.gossip.documents import TOKENS
from tests.support.known_faults import known_fault


def test_a_join_and_a_revocation_spread_without_a_read_of_earlier_joins(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(time, "time", lambda: 1_000_000)
    stores = [TokenStore(tmp_path / node) for node in "ab"]
    issuers = [SharedTokens(MagicMock(token_store=store, node="a")) for store in stores]
    documents, read_names = {}, []

    async def publish(_, name, payload):
        assert name not in documents
        documents[name] = payload
        for issuer in issuers:
            issuer.on_document(name)

    def read(_, parts):
        names = [name for part in parts for name in documents if f"{name}/".startswith(f"{TOKENS}/{part}/")]
        read_names.extend(names)
        return [documents[name] for name in names]

    def spread(fact):
        read_names.clear()
        stores[0].merge([("aa", fact)])
        for issuer in issuers * 2:
            asyncio.run(issuer.exchange())
        return stores[1].entries()["aa"]

    monkeypatch.setattr(SignedFolder, "publish", publish)
    monkeypatch.setattr(SignedFolder, "read", read)
    token = TokenEntry("00", "check", 100, 2_000_000, True)
    spread(replace(token, joins=tuple(Join(f"spot{number}", "key", 1) for number in range(50))))
    assert spread(replace(token, joins=(Join("new", "key", 2),))).uses_left == 49
    assert len(read_names) == len(issuers)

    monkeypatch.setattr(time, "time", lambda: 1_000_000 + DAY_SECONDS)
    assert spread(replace(token, joins=(Join("tomorrow", "key", 3),))).joins[-1].node == "tomorrow"
    assert len(read_names) == len(issuers)

    issuers[1] = SharedTokens(MagicMock(token_store=stores[1], node="a"))
    spread(token)
    with known_fault("Slow join after a start"):
        assert len(read_names) < 50
    assert spread(replace(token, revoked=True)).revoked
