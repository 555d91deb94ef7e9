"""Helpers for reading credentials from files, programs and the providers' libraries."""

from __future__ import annotations

import logging
import os
import re
import shutil
import ssl
import subprocess
import threading
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from pathlib import Path

from node.external.objectstore.credentials.renewal import Credential
from node.external.objectstore.values import BucketError, BucketUnavailableError, BucketUnusableError

METADATA_SECONDS = 2.0  # short, because a metadata service is either local or absent
ISSUER_SECONDS = 20.0  # per request to a token server
# For a whole lookup, because the libraries wait forever for some programs. azure-identity retries for up to 75 s.
LOOKUP_SECONDS = 90.0
MESSAGE_CHARACTERS_MAX = 300

Env = Mapping[str, str]
_SILENT = logging.NullHandler()


def from_library(
    provider: str, lookup: Callable[[], Credential], is_transient: Callable[[Exception], bool]
) -> Credential:
    """Run a library's lookup with a time limit. Raises BucketUnusableError, or BucketUnavailableError if transient."""
    result: Future[Credential] = Future()

    def run() -> None:
        try:
            result.set_result(lookup())
        except BucketError as error:
            result.set_exception(error)
        except Exception as error:  # the libraries also raise built-in errors for malformed files and responses
            kind = BucketUnavailableError if is_transient(error) else BucketUnusableError
            text = " ".join(str(error).split())[:MESSAGE_CHARACTERS_MAX] or type(error).__name__
            result.set_exception(kind(f"the credentials for {provider} cannot be obtained: {text}"))

    for name in ("azure", "botocore", "google", "msal"):
        logging.getLogger(name).addHandler(_SILENT)  # otherwise their warnings go to stderr
    threading.Thread(target=run, name="credentials", daemon=True).start()
    try:
        return result.result(LOOKUP_SECONDS)
    except TimeoutError:
        raise BucketUnusableError(f"the source of credentials for {provider} does not answer") from None


def authorities(env: Env) -> str | None:
    """Return the CA bundle for token servers. The libraries' own bundles lack the authorities that a company adds."""
    named = env.get("AWS_CA_BUNDLE") or env.get("REQUESTS_CA_BUNDLE") or env.get("SSL_CERT_FILE")
    return os.path.expanduser(named) if named else ssl.get_default_verify_paths().cafile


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
            command, env=env, stdin=subprocess.DEVNULL, capture_output=True, timeout=LOOKUP_SECONDS, check=False
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        why = getattr(error, "strerror", "it timed out")
        raise BucketUnusableError(f"{command[0]} gives no credentials: {why}") from None
    if ended.returncode:
        lines = ended.stderr.decode(errors="replace").strip().splitlines() or [f"exit code {ended.returncode}"]
        raise BucketUnusableError(f"{command[0]} gives no credentials: {lines[-1][:200]}")
    return ended.stdout.decode(errors="replace")
