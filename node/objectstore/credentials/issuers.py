"""Requests credentials from token servers, the metadata service and providers' programs."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import time
from collections.abc import Mapping
from http.client import HTTPException
from pathlib import Path
from typing import Any
from urllib.parse import urlencode, urlsplit

from node.host.http_request import http_request
from node.objectstore.connections import Connections
from node.objectstore.credentials.renewal import Credential
from node.objectstore.values import BucketUnavailableError, BucketUnusableError

LINK_LOCAL = "http://169.254.169.254"  # the metadata service of AWS, GCP and Azure
METADATA_SECONDS = 2.0  # short, because the service is either local or absent
ISSUER_SECONDS, PROGRAM_SECONDS = 20.0, 60.0
ANSWER_BYTES_MAX = 1 << 20
FORM = {"content-type": "application/x-www-form-urlencoded"}

Env = Mapping[str, str]


def ask(
    env: Env,
    method: str,
    url: str,
    headers: Mapping[str, str],
    body: str | None = None,
    seconds: float = ISSUER_SECONDS,
) -> str:
    """Send an HTTP request for credentials and return the body. Follows no redirects; plain HTTP uses no proxy.

    Raises BucketUnusableError for a rejection, else BucketUnavailableError.
    """
    parts = urlsplit(url)
    connection = Connections(env).take(f"{parts.scheme}://{parts.netloc}").http
    connection.timeout, target = seconds, (parts.path or "/") + (f"?{parts.query}" if parts.query else "")
    try:
        status, _, content = http_request(connection, method, target, ANSWER_BYTES_MAX, headers, body)
    except (OSError, HTTPException, ValueError) as error:
        raise BucketUnavailableError(f"{parts.netloc} gives no credentials: {type(error).__name__}") from None
    text = content.decode(errors="replace")
    if status != 200:
        values = re.search(r'(?:<Code>|"error" *: *")([\w .-]{1,80})', text)
        kind = BucketUnavailableError if status >= 500 or status == 429 else BucketUnusableError
        raise kind(f"{parts.netloc} gives no credentials: {status} {values[1] if values else ''}".strip())
    return text


def bearer(env: Env, url: str, form: Mapping[str, str]) -> Credential:
    """Request a token from an OAuth 2 server."""
    return token_of(ask(env, "POST", url, FORM, urlencode(form)), urlsplit(url).netloc)


def token_of(text: str, origin: str) -> Credential:
    values = fields_of(text, origin, "access_token")
    lasts = str(values.get("expires_in", ""))
    expires = time.time() + (int(lasts) if lasts.isdigit() else 600)
    return Credential(token=word(values["access_token"]), expires=expires)


def fields_of(text: str, origin: str, *needed: str) -> dict[str, Any]:
    try:
        values = json.loads(text)
    except ValueError:
        values = None
    if not isinstance(values, dict):
        raise BucketUnusableError(f"{origin} has no credentials: it is not a JSON object")
    if lacking := [name for name in needed if not isinstance(values.get(name), str)]:
        raise BucketUnusableError(f"{origin} has no credentials: {lacking[0]} is missing")
    return values


def word(text: str) -> str:
    """Strip a key or token that was read from a file, and check that it is valid in a header."""
    if not re.fullmatch(r"[!-~]*", text := text.strip()):
        raise BucketUnusableError("a key or token contains spaces or other invalid characters")
    return text


def text_of(path: str | Path) -> str:
    try:
        return Path(os.path.expanduser(path)).read_text("utf-8-sig", "replace")
    except OSError as error:
        raise BucketUnusableError(f"{path} cannot be read: {error.strerror}") from None


def home(env: Env) -> Path:
    return Path(env.get("HOME") or "~").expanduser()


def installed(env: Env, program: str) -> bool:
    return shutil.which(program, path=env.get("PATH", "")) is not None


def output_of(env: Env, command: list[str]) -> str:
    try:
        ended = subprocess.run(
            command, env=env, stdin=subprocess.DEVNULL, capture_output=True, timeout=PROGRAM_SECONDS, check=False
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        why = getattr(error, "strerror", "it timed out")
        raise BucketUnusableError(f"{command[0]} gives no credentials: {why}") from None
    if ended.returncode:
        lines = ended.stderr.decode(errors="replace").strip().splitlines() or [f"exit code {ended.returncode}"]
        raise BucketUnusableError(f"{command[0]} gives no credentials: {lines[-1][:200]}")
    return ended.stdout.decode(errors="replace")
