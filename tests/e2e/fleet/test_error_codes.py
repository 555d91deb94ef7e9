"""Clients of 0.8.0 classify an error without a code by its text.

A real agent's messages must get the class that their codes name.
"""

import json
import re
import socket
from typing import Any

import pytest

from node.agent.api.server import CONNECTIONS_MAX
from node.base.ipc.address import SOCKET_NAME, address_of
from tests.support.clusters.agents import HOSTS, running

pytestmark = pytest.mark.processes

# `_KINDS` of the released client, in its order, with the codes of each class.
RELEASED = (
    (r"there is no command |\w+ takes no '", {"unsupported_request"}),
    (r"only the agent's user and root may |.* a private file of another user", {"permission_denied"}),
    (r"there is no artifact |no artifact (matches|is named like) |no version of |.* has no file ", {"not_found"}),
    (r".* receipts.*; it stays accepted here$|.* is not in \w+://", {"timeout"}),
    (r".* could not be fetched: |no reachable node holds ", {"unavailable", "holders_down"}),
    (r"this agent is stopping |the agent serves \d+ clients already", {"agent_stopping", "agent_busy"}),
    (r"the bytes of .* came wrong", {"checksum_mismatch"}),
)
PUT = {"do": "put", "kind": "checkpoint", "name": "empty", "size": 0}
FAILING: list[tuple[dict[str, Any], str]] = [
    ({"do": "drop"}, "unsupported_request"),
    ({"do": "peers", "new": 1}, "unsupported_request"),
    ({"do": "where", "name": "checkpoint/none"}, "not_found"),
    ({"do": "get", "name": "checkpoint/none"}, "not_found"),
    ({"do": "rm", "name": "checkpoint/none"}, "not_found"),
    ({"do": "latest", "glob": "checkpoint/*"}, "not_found"),
    ({"do": "sync", "glob": "checkpoint/*"}, "not_found"),
    ({**PUT, "wait_copies": 2, "timeout_seconds": 0.2}, "timeout"),
    ({"do": "get", "name": "checkpoint/empty", "version": "xyz"}, "not_found"),
    ({**PUT, "kind": "none"}, "unknown_kind"),
    ({**PUT, "name": "../up"}, "invalid_name"),
    ({"do": "sync", "to": "none"}, "unknown_node"),
    ({"do": "contents", "name": "checkpoint/empty"}, "invalid_request"),
]


def check(line: dict[str, Any], code: str) -> None:
    matched = next((codes for pattern, codes in RELEASED if re.match(pattern, line["error"])), None)
    assert line["code"] == code, line
    assert matched == next((codes for _, codes in RELEASED if code in codes), None), line


@pytest.mark.ci
def test_the_released_patterns_classify_errors_as_their_codes_do() -> None:
    with running(HOSTS, only=("a",)) as fleet, address_of(fleet.nodes["a"].folder / SOCKET_NAME) as address:
        sockets = [socket.socket(socket.AF_UNIX) for _ in range(CONNECTIONS_MAX + 1)]
        try:
            sockets[0].connect(address)
            with sockets[0].makefile("rb") as lines:
                for request, code in FAILING:
                    sockets[0].sendall(json.dumps(request).encode() + b"\n")
                    check(json.loads(lines.readline()), code)
            for sock in sockets[1:]:
                sock.connect(address)
            with sockets[-1].makefile("rb") as lines:
                check(json.loads(lines.readline()), "agent_busy")
        finally:
            for sock in sockets:
                sock.close()
