"""Serves metrics without TLS on loopback, if `metrics_port` is set, for a local collector without a certificate."""

from collections.abc import Awaitable, Callable
from functools import partial

from aiohttp import web

from protocol.effects import Report

LOOPBACK = "127.0.0.1"
TEXT = "text/plain; version=0.0.4; charset=utf-8"  # Prometheus' exposition format


class MetricsPort:
    """Serves `GET /metrics`. A bind failure is only logged. `stop` is safe without `start`."""

    def __init__(self, render: Callable[[], Awaitable[bytes]], report: Callable[[Report], None]) -> None:
        self._render = render
        self._report = report
        self._runner: web.AppRunner | None = None

    async def start(self, port: int) -> None:
        app = web.Application()
        app.router.add_get("/metrics", partial(answer_metrics, self._render))
        self._runner = web.AppRunner(app, access_log=None)
        await self._runner.setup()
        try:
            await web.TCPSite(self._runner, LOOPBACK, port).start()
        except OSError as error:
            reason = error.strerror or error
            self._report(Report("error", "metrics_port", f"cannot serve metrics on {LOOPBACK}:{port}: {reason}"))

    async def stop(self) -> None:
        if self._runner is not None:
            await self._runner.cleanup()
            self._runner = None


async def answer_metrics(render: Callable[[], Awaitable[bytes]], request: web.Request) -> web.Response:
    return web.Response(body=await render(), headers={"Content-Type": TEXT})
