"""Delivers one payload to a webhook or a command. No result names the URL, the command, or anything that they said."""

import asyncio
import os
import shlex
import ssl

import aiohttp
from yarl import URL

from node.agent.alerts.payload import Payload
from node.agent.alerts.settings import Settings
from node.base.host.commands import run_command
from node.base.host.trust_store import client_context, fallback_authorities
from protocol.alerts.outbox import DELIVERY_MS_MAX
from protocol.alerts.sender import Failure

LOOPBACK = ("localhost", "127.0.0.1", "::1")


async def deliver(settings: Settings, payload: Payload) -> Failure | None:
    """Return why the receiver has not taken the payload, or None if it has."""
    seconds = DELIVERY_MS_MAX / 1000
    try:
        async with asyncio.timeout(seconds):
            return await (_run if settings.is_command else _post)(settings.to, payload)
    except TimeoutError:
        return Failure(f"{settings.receiver} did not finish within {seconds:g} s")


async def _post(url: str, payload: Payload) -> Failure | None:
    """A redirect is not followed, because it would drop the body or pass it to another host."""
    headers = {"Content-Type": payload.content_type, "User-Agent": "spore"}
    try:
        target = URL(url, encoded=True)  # a signed URL must not be quoted again
        tls = await asyncio.to_thread(_tls_context) if target.scheme == "https" else True
        async with (
            aiohttp.ClientSession(trust_env=target.host not in LOOPBACK) as session,  # it honours HTTPS_PROXY
            session.post(target, data=payload.body, headers=headers, allow_redirects=False, ssl=tls) as response,
        ):
            status, retry_after = response.status, response.headers.get("Retry-After", "")
    except (aiohttp.ClientError, OSError, ValueError) as error:  # their texts have the URL
        return Failure(f"the webhook cannot be reached: {_cause_of(error)}")
    if 200 <= status < 300:
        return None
    # Slack allows about one message per second, and then asks for a pause (https://api.slack.com/docs/rate-limits).
    pause_seconds = int(retry_after[:9]) if retry_after.isascii() and retry_after.isdigit() else 0
    return Failure(f"the webhook answered with HTTP status {status}", 1000 * pause_seconds)


def _tls_context() -> ssl.SSLContext:
    return client_context(cafile=fallback_authorities())


def _cause_of(error: Exception) -> str:
    if isinstance(error, ssl.SSLCertVerificationError):
        return "its certificate is not trusted"
    if isinstance(error, ssl.SSLError):
        return "the TLS handshake failed"
    if isinstance(error, aiohttp.ClientConnectorDNSError):
        return "its host name is unknown"
    if isinstance(error, OSError) and error.errno:
        return os.strerror(error.errno)
    return type(error).__name__


async def _run(command: str, payload: Payload) -> Failure | None:
    """The payload is only on the standard input, and no shell is involved."""
    try:
        code = await run_command(shlex.split(command), payload.body)
    except OSError as error:
        return Failure(f"the command cannot be started: {error.strerror}")
    return Failure(f"the command exited with {code}") if code else None
