"""An issuer never admits a second machine under the name of a live node."""

import time
from pathlib import Path
from unittest.mock import MagicMock

import pytest

from node.agent.enrollment.enrollment import Enrollment
from node.agent.enrollment.issuer import JoinRejectedError, JoinRequest
from node.peers.pki.certificates import DAY_SECONDS, create_csr
from node.peers.pki.identity import init_identity
from node.peers.pki.tokens import TOKENS_FILE, TokenStore, parse_token


@pytest.mark.parametrize("past", ["expired", "revoked"])
def test_a_name_is_taken_whatever_became_of_its_earlier_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, past: str
) -> None:
    earlier = int(time.time()) - 10 * DAY_SECONDS
    identity = init_identity(tmp_path / "a", "fleet", "a", now=earlier)
    tokens = TokenStore(identity.folder / TOKENS_FILE)
    context = MagicMock(token_store=tokens, revocations={"b": earlier} if past == "revoked" else {}, exposures={})
    context.contexts.identity = identity
    monkeypatch.setattr(Enrollment, "_prepare_from_thread", MagicMock())
    issuer = Enrollment(context, MagicMock(), MagicMock()).issuer
    cluster = {"addresses": ["127.0.0.1:1"], "ca_pin": identity.ca_pin, "cluster": "fleet", "issuer": "a"}
    token = parse_token(tokens.create(ttl_seconds=3600, uses=1, ephemeral=True, now=time.time(), **cluster))
    _, csr = create_csr("b")
    former = identity.issue(csr, "b", ephemeral=True, now=earlier, joined_at=earlier) if past == "expired" else b""
    request = JoinRequest(token.token_id, token.secret, "b", csr, certificate_pem=former, renewal_csr_pem=csr)

    context.core.members.is_alive.return_value = True
    with pytest.raises(JoinRejectedError) as refusal:
        issuer.join(request)
    assert refusal.value.reason == "alive"
    context.core.members.is_alive.return_value = False
    assert issuer.join(request)
