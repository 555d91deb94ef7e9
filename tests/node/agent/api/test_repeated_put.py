"""A repeated put relies on old receipts, so it passes on the warning about holders that it could not ask."""

import asyncio
from unittest.mock import AsyncMock, MagicMock

import pytest

from node.agent.api.handlers import put
from node.base.ipc.interface import PutRequest
from tests.support.core.cores import Bench, record

WARNING = "the copies on beta are unconfirmed"


@pytest.mark.parametrize("waited", [{}, {"warning": WARNING}])
def test_the_response_has_the_warning(monkeypatch: pytest.MonkeyPatch, waited: dict[str, str]) -> None:
    stored = record("model/best", 1)
    agent = MagicMock(fleet=Bench().fleet)
    agent.core.ctx.current.return_value = stored
    agent.now_ms.return_value = 0
    policy = MagicMock()
    policy.copies_beyond_policy.return_value = (0, "")
    handler = put.PutHandler(agent, policy)
    monkeypatch.setattr(handler, "_name", lambda _: (MagicMock(), stored.name))
    monkeypatch.setattr(handler, "_look_up_together", AsyncMock())
    monkeypatch.setattr(put, "cut_meta", lambda *_: ())
    monkeypatch.setattr(put, "apply_back_pressure", AsyncMock())
    monkeypatch.setattr(put, "ask_core", AsyncMock(return_value=MagicMock(record=stored, copies=1)))
    monkeypatch.setattr(put, "wait_for_holders", AsyncMock(return_value=waited))
    request = PutRequest(kind="model", name="best", size=1, mode=0o644, wait_copies=1)
    response = asyncio.run(handler.put(request, b"1"))
    assert response.get("warning") == waited.get("warning")
