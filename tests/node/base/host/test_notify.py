"""The agent's systemd notifications, read from a real datagram socket."""

import asyncio
import logging
import os
import socket
import time
import uuid
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from unittest.mock import AsyncMock, call

import pytest

from node.base.host.sd_notify import Notifier


@pytest.fixture
def manager(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[socket.socket]:
    monkeypatch.chdir(tmp_path)  # a socket path has at most 108 bytes, and tmp_path may be long
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as receiver:
        receiver.bind("/proc/self/cwd/notify")
        receiver.settimeout(10)
        yield receiver


def notifier(**more: str) -> closing[Notifier]:
    return closing(Notifier({"NOTIFY_SOCKET": "/proc/self/cwd/notify", **more}))


def heard(receiver: socket.socket) -> list[str]:
    return receiver.recv(8192).decode().split("\n")


def test_without_the_variable_every_call_does_nothing(caplog: pytest.LogCaptureFixture) -> None:
    with closing(Notifier({})) as silent:
        silent.ready()
        asyncio.run(silent.keep_watchdog(lambda: True))
    assert not caplog.records


def test_each_call_is_one_datagram_of_assignments(manager: socket.socket) -> None:
    with notifier() as link:
        link.ready("holding 3 artifacts")
        assert heard(manager) == ["READY=1", "STATUS=holding 3 artifacts"]
        link.extend_timeout(8.5)
        assert heard(manager) == ["EXTEND_TIMEOUT_USEC=8500000"]
        link.stopping("uploading")
        assert heard(manager) == ["STOPPING=1", "STATUS=uploading"]


def test_a_reload_includes_its_monotonic_start_time(manager: socket.socket) -> None:
    with notifier() as link:
        before_usec = time.clock_gettime_ns(time.CLOCK_MONOTONIC) // 1000
        link.reloading()
        first, second = heard(manager)
        assert first == "RELOADING=1"
        key, _, value = second.partition("=")
        assert key == "MONOTONIC_USEC"
        assert before_usec <= int(value) <= time.clock_gettime_ns(time.CLOCK_MONOTONIC) // 1000


def test_an_abstract_socket_address_works() -> None:
    name = f"spore-notify-{uuid.uuid4()}"
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as receiver:
        receiver.bind("\0" + name)
        receiver.settimeout(10)
        with notifier(NOTIFY_SOCKET="@" + name) as link:
            link.ready()
        assert heard(receiver) == ["READY=1"]


@pytest.mark.parametrize(
    ("environment", "interval_seconds"),
    [
        ({"WATCHDOG_USEC": "3000000"}, 1.5),
        ({"WATCHDOG_USEC": "3000000", "WATCHDOG_PID": str(os.getpid())}, 1.5),
        ({"WATCHDOG_USEC": "3000000", "WATCHDOG_PID": "1"}, None),
        ({"WATCHDOG_USEC": "0"}, None),
        ({"WATCHDOG_USEC": "-5"}, None),
        ({"WATCHDOG_USEC": "soon"}, None),
        ({}, None),
    ],
)
def test_the_watchdog_interval_is_half_the_limit_for_this_process(
    environment: dict[str, str], interval_seconds: float | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    sleep = AsyncMock(side_effect=InterruptedError)
    monkeypatch.setattr(asyncio, "sleep", sleep)
    with notifier(**environment) as link, suppress(InterruptedError):
        asyncio.run(link.keep_watchdog(lambda: False))
    assert sleep.call_args == (interval_seconds and call(interval_seconds))


def test_the_watchdog_is_fed_only_while_the_agent_is_alive(manager: socket.socket) -> None:
    answers = iter([True, False, True])

    def alive() -> bool:
        return next(answers)  # the fourth call ends the loop

    async def feed() -> None:
        with notifier(WATCHDOG_USEC="2000") as link:
            await link.keep_watchdog(alive)

    with pytest.raises(RuntimeError, match="StopIteration"):
        asyncio.run(feed())
    assert [heard(manager), heard(manager)] == [["WATCHDOG=1"], ["WATCHDOG=1"]]
    manager.setblocking(False)
    with pytest.raises(BlockingIOError):
        manager.recv(8192)


@pytest.mark.parametrize("address", ["/nonexistent/notify", "vsock:2:1234"])
def test_an_unusable_address_is_logged_once_and_ignored(caplog: pytest.LogCaptureFixture, address: str) -> None:
    with caplog.at_level(logging.WARNING), notifier(NOTIFY_SOCKET=address) as link:
        link.ready()
        link.reloading()
    assert len(caplog.records) == 1
    assert "NOTIFY_SOCKET" in caplog.text
