"""A real agent's error responses have the codes that clients branch on."""

import json
import socket
from typing import Any

import pytest

from node.agent.api.server import CONNECTIONS_MAX
from node.base.ipc.address import SOCKET_NAME, address_of
from tests.support.clusters.agents import HOSTS, running

pytestmark = pytest.mark.processes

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
    assert line["code"] == code, line


@pytest.mark.main
def test_each_error_response_has_its_code() -> None:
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
