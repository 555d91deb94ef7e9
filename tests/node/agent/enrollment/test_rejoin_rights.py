"""The rights that an issuer gives a node that presents a token with its certificate."""

from pathlib import Path

import pytest

from node.agent.enrollment.rejoin import FormerCertificate, Rights, verify_former
from node.peers.pki.certificates import CertificateError
from node.peers.pki.identity import init_identity
from protocol.scope import GuestScope, parse_scope, widened

OLD = Rights(True, 1, GuestScope(write=("*/a",), token_id="a"))
NEW = Rights(True, 2, GuestScope(write=("*/b",), token_id="b"))
EPHEMERAL, PERSISTENT = Rights(True, 1, None), Rights(False, 1, None)
NOW = 1_800_000_000


@pytest.mark.parametrize(
    ("own", "granted", "if_valid", "if_lapsed"),
    [
        (OLD, NEW, Rights(True, 1, GuestScope(write=("*/b", "*/a"), token_id="b")), NEW),
        (OLD, EPHEMERAL, EPHEMERAL, EPHEMERAL),
        (EPHEMERAL, NEW, EPHEMERAL, None),
        (PERSISTENT, EPHEMERAL, PERSISTENT, None),
    ],
)
def test_only_valid_rights_are_kept(own: Rights, granted: Rights, if_valid: Rights, if_lapsed: Rights | None) -> None:
    assert FormerCertificate(own, False, False).rights_with(granted, False) == if_valid
    assert FormerCertificate(own, True, True).rights_with(granted, False) == if_lapsed
    assert FormerCertificate(own, False, True).rights_with(granted, False) == if_lapsed


def test_a_certificate_counts_only_with_its_cluster_name_and_key(tmp_path: Path) -> None:
    ours, other = (init_identity(tmp_path / each, "fleet", "a", now=NOW) for each in "12")
    former = verify_former(ours, "a", ours.certificate_pem, ours.renewal_csr(), NOW, {"a": NOW})
    assert (former.is_revoked, former.has_lapsed) == (True, True)
    for node, certificate, key in (("a", other, other), ("b", ours, ours), ("a", ours, other)):
        with pytest.raises(CertificateError):
            verify_former(ours, node, certificate.certificate_pem, key.renewal_csr(), NOW, {})


def test_the_newest_of_many_scopes_fit_a_certificate() -> None:
    scope = GuestScope()
    for number in range(300):
        scope = widened(scope, GuestScope(write=(f"*/run{number}/*",)), False)
    assert parse_scope(scope.encode()).write[:2] == ("*/run299/*", "*/run298/*")


def test_a_quota_stays_with_the_token_that_gave_it_for_writing() -> None:
    small = GuestScope(write=("*/a",), quota_bytes=1, token_id="a")
    large = GuestScope(write=("*/b",), quota_bytes=2, token_id="b")
    reader = GuestScope(read=("*/c",), token_id="c")
    for one, other, charged in ((small, reader, small), (small, large, large)):
        for scope in (widened(one, other, False), widened(other, one, False)):
            assert (scope.token_id, scope.quota_bytes) == (charged.token_id, charged.quota_bytes)
