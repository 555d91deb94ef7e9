"""Downloads a version to a test node that holds an older one."""

import itertools

from node.peers.content.client import Job
from protocol.effects import Fetch
from protocol.values import OfferItem, Record
from tests.support.components.bulk_world import Node

_numbers = itertools.count(1)


def fetched(pair: tuple[Node, Node], content: bytes, name: str = "model/best.pth") -> tuple[bytes, int]:
    """Fetch the content. Return the received bytes, and the payload size that the holder sent."""
    near, far = pair
    record = far.blobs.hold(content, name)
    number = next(_numbers)
    near.blobs.blobstore.reserve(number, [OfferItem(record)])
    before = far.throttle.sent_bytes
    arrivals = len(near.heard.arrived) + 1
    near.transfers.fetch(Fetch(number, record, ("b",)))
    arrived = near.heard.arrival(arrivals)
    assert arrived.failed == ()
    return near.blobs.arrived_bytes(record), far.throttle.sent_bytes - before


def holds_older(node: Node, content: bytes, name: str = "model/best.pth") -> Record:
    record = node.blobs.hold(content, name)
    node.blobs.bench.manifest.versions[name] = (record.digest,)
    return record


def ask(pair: tuple[Node, Node], method: str, path: str, body: bytes = b"") -> tuple[int, bytes]:
    near, far = pair
    connection = near.connections.take(far.name, Job())
    try:
        headers = {"Content-Length": str(len(body))} if method == "POST" else {}
        connection.send_request(method, path, headers)
        connection.stream.send(body)
        head = connection.read_response(30)
        answer = bytearray(head.length)
        connection.stream.read_into(memoryview(answer))
        return head.status, bytes(answer)
    finally:
        connection.stream.close()
