"""Counts and damages the bytes that real agents transfer."""

import contextlib
import http.client
import re
import ssl
from pathlib import Path

from node.cli.demo.local_fleet import LocalFleet
from tests.support.disks.trees import corrupt

MIB = 1 << 20


def rot(root: Path, content: bytes) -> list[Path]:
    """Flip a byte in every file with this content without changing its timestamps, as a failing disk does."""
    found = [path for path in root.rglob("*") if path.is_file() and _is_like(path, content)]
    found = [path for path in found if path.parent.name != "links"]  # a hard link: a second flip would undo the first
    for path in found:
        corrupt(path, MIB + 7)
    return found


def _is_like(path: Path, content: bytes) -> bool:
    with path.open("rb") as file:
        return path.stat().st_size == len(content) and file.read(2000)[1000:] == content[1000:2000]


def written_below(workshop: Path) -> int:
    total = 0
    for path in workshop.rglob("*"):
        with contextlib.suppress(OSError):
            total += path.lstat().st_size if path.is_file() else 0
    return total


def sent_payload(fleet: LocalFleet, node: str) -> int:
    """Return the payload bytes that an agent has sent since it started, according to its metrics."""
    identity = fleet.nodes[node].folder / "identity"
    context = ssl.create_default_context(cafile=str(identity / "ca.pem"))
    context.check_hostname = False
    context.load_cert_chain(identity / "node.pem", identity / "node.key")
    connection = http.client.HTTPSConnection("127.0.0.1", fleet.nodes[node].port, context=context, timeout=30)
    try:
        connection.request("GET", "/metrics")
        text = connection.getresponse().read().decode()
    finally:
        connection.close()
    found = re.search(r"^spore_sent_payload_bytes ([0-9.e+]+)$", text, re.MULTILINE)
    assert found
    return int(float(found[1]))


def staged_bytes(fleet: LocalFleet, node: str) -> int:
    """Return the bytes received into staging. Staging files are preallocated, so their sizes do not show progress."""
    moving = fleet.ask(node, "status")["transfers"]
    return sum(transfer["bytes_done"] for transfer in moving if transfer["direction"] != "out")
