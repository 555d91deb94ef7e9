"""Tests the loopback metrics port, for collectors without a certificate."""

import asyncio
import socket
import urllib.error
import urllib.request

import pytest

from node.cli.demo.local_fleet import free_ports
from node.peers.sessions.metrics_port import MetricsPort
from protocol.effects import Report


def fetch(port: int, path: str = "/metrics") -> bytes:
    with urllib.request.urlopen(f"http://127.0.0.1:{port}{path}", timeout=30) as answer:
        return bytes(answer.read())


def test_the_port_serves_only_metrics() -> None:
    async def story() -> None:
        (port,) = free_ports(1)  # outside the range of ephemeral ports
        shown = MetricsPort(lambda: asyncio.sleep(0, b"spore_accepting 1.0\n"), lambda report: None)
        await shown.start(port)
        assert await asyncio.to_thread(fetch, port) == b"spore_accepting 1.0\n"
        with pytest.raises(urllib.error.HTTPError, match="404") as refused:
            await asyncio.to_thread(fetch, port, "/v1/healthz")
        refused.value.close()
        await shown.stop()
        with pytest.raises(OSError, match="refused"):
            await asyncio.to_thread(fetch, port)

    asyncio.run(story())


def test_a_port_that_is_taken_is_reported_and_stops_nothing() -> None:
    async def story() -> list[Report]:
        reports: list[Report] = []
        with socket.create_server(("127.0.0.1", 0)) as taken:
            shown = MetricsPort(lambda: asyncio.sleep(0, b""), reports.append)
            await shown.start(taken.getsockname()[1])
            await shown.stop()
        await shown.stop()
        return reports

    (report,) = asyncio.run(story())
    assert (report.level, report.event) == ("error", "metrics_port")
    assert "cannot serve metrics on 127.0.0.1:" in report.message
