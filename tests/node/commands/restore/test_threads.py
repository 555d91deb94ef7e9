"""The first failure of a restore ends the reads that still wait for the agent."""

import socket
import threading

import pytest

from node.base.ipc.address import SOCKET_NAME, address_of
from node.commands.restore.threads import connected, in_threads


def test_a_failure_interrupts_a_silent_read_and_is_the_reported_error(tmp_path):
    is_waiting = threading.Event()

    def work(item):
        if item == "fails":
            is_waiting.wait()
            raise OSError("the disk is full")
        with connected(tmp_path) as client:
            client.sock.settimeout(60)
            is_waiting.set()
            try:
                client.receive()
            except TimeoutError:
                timeouts.append(item)

    timeouts = []
    with socket.socket(socket.AF_UNIX) as agent, address_of(tmp_path / SOCKET_NAME) as address:
        agent.bind(address)
        agent.listen()
        with pytest.raises(OSError, match="the disk is full"):
            in_threads(work, ["waits", "fails"], threading.Event())
    assert timeouts == []
