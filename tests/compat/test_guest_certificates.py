"""Tests that a released agent, which cannot enforce a scope, rejects a guest's certificate."""

from __future__ import annotations

from pathlib import Path

import pytest

from node.peers.pki.certificates import create_ca, create_csr, issue
from protocol.scope import GuestScope
from tests.support.clusters.released import python, unpacked

pytestmark = pytest.mark.system

PARSE = """
import sys
from node.trust.certificates import describe
try:
    print(describe(sys.stdin.buffer.read()).node)
except ValueError:
    print("rejected")
"""


@pytest.mark.ci
def test_a_released_agent_does_not_take_a_guest_for_a_member(tmp_path: Path) -> None:
    code, (key, authority), (_, request) = unpacked(tmp_path), create_ca("test", now=1e9), create_csr("gpu1")
    for scope, expected in ((None, "gpu1"), (GuestScope(("model/*",)), "rejected")):
        certificate = issue(key, authority, request, "gpu1", ephemeral=True, now=1e9, scope=scope)
        assert python(code, "-c", PARSE, stdin=certificate.decode()).strip() == expected
