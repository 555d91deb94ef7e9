"""Reads `alerts.yaml` in a node's data directory.

These settings are not in the hosts file, because guests read that file, and an issuer can change it. No message here
quotes the file, because any part of it may be the URL.
"""

import os
import re
import shlex
import stat
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from urllib.parse import urlsplit

from node.agent.alerts.templates import FIELDS, PRESETS, is_template
from node.config import ConfigError, tree_of
from node.config.errors import BadValueError
from node.config.values import read_seconds
from protocol.alerts.values import Thresholds
from protocol.errors import Code, SporeError

FILE_NAME = "alerts.yaml"
TO_VARIABLE = "SPORE_ALERT_TO"
FILE_BYTES_MAX = 16_384
SECONDS_MAX = 12 * 3600.0  # a run that has ended is observed for a day
THRESHOLDS = {
    "not_continued_after": "not_continued_ms",
    "machine_lost_after": "machine_lost_ms",
    "not_durable_after": "not_durable_ms",
    "not_saving_after": "not_saving_ms",
    "no_live_copy_after": "no_live_copy_ms",
    "holder_full_after": "holder_full_ms",
    "problem_after": "problem_ms",
}


class AlertSettingsError(SporeError):
    """The alert settings cannot be used."""

    code = Code.INVALID_CONFIG


@dataclass(frozen=True, slots=True)
class Settings:
    to: str = field(default="", repr=False)  # a URL, a command line, or nothing
    thresholds: Thresholds = field(default_factory=Thresholds)
    body: str = field(default="", repr=False)  # a preset, a template, or nothing to choose by the URL

    @property
    def is_command(self) -> bool:
        return self.to.startswith("/")

    @property
    def receiver(self) -> str:
        """Name the receiver in a message. Even a host name can be the secret part of a URL."""
        return "the command" if self.is_command else "the webhook"

    def as_tree(self) -> dict[str, str]:
        durations = {key: f"{getattr(self.thresholds, name)}ms" for key, name in THRESHOLDS.items()}
        return {"to": self.to, "body": self.body, **durations}


def load_settings(directory: Path, env: Mapping[str, str] | None = None) -> Settings:
    """Read a node's settings. `$SPORE_ALERT_TO` in `env` replaces its receiver. Raises AlertSettingsError."""
    path = directory / FILE_NAME
    settings = parse_settings(_read(path), str(path))
    if to := (env or {}).get(TO_VARIABLE, "").strip():
        body = settings.body if settings.to in ("", to) else ""  # it may contain the other receiver's key
        return Settings(_checked_receiver(to, f"${TO_VARIABLE}"), settings.thresholds, body)
    return settings


def _read(path: Path) -> str:
    try:
        status = path.stat()
        is_trusted = status.st_uid in (0, os.geteuid(), path.parent.stat().st_uid)
        if not stat.S_ISREG(status.st_mode) or status.st_size > FILE_BYTES_MAX:
            raise AlertSettingsError(f"{path} is not a small regular file; replace it")
        if status.st_mode & (stat.S_IWGRP | stat.S_IWOTH) or not is_trusted:
            remedy = "give it to the agent's user, and run `chmod 600` on it"
            raise AlertSettingsError(f"another user can change {path}, and so run commands; {remedy}")
        return path.read_text("utf-8-sig")
    except FileNotFoundError, NotADirectoryError:
        return ""
    except OSError as error:
        raise AlertSettingsError(f"{path} cannot be read: {error.strerror}; check its owner") from None
    except UnicodeError:
        raise AlertSettingsError(f"{path} is not UTF-8 text; save it as UTF-8") from None


def parse_settings(text: str, source: str) -> Settings:
    """Parse the text of the file. Raises AlertSettingsError."""
    if all(line.lstrip()[:1] in ("", "#") for line in text.splitlines()):
        return Settings()
    try:
        tree = tree_of(text)
    except ConfigError as error:
        line = error.problems[0].line or 1
        raise AlertSettingsError(f"line {line} of {source} is not a setting; write it like `to: URL`") from None
    to = tree.pop("to", "")
    body = _checked_body(tree.pop("body", "") or "", source)
    if tree.keys() - THRESHOLDS.keys():
        raise AlertSettingsError(f"{source} has an unknown setting; use to, body, {', '.join(THRESHOLDS)}")
    durations = {THRESHOLDS[key]: _milliseconds(value, key, source) for key, value in tree.items()}
    return Settings(_checked_receiver(to, f"`to` in {source}") if to else "", Thresholds(**durations), body)


def _checked_body(value: object, source: str) -> str:
    if isinstance(value, str) and ((body := value.strip()) in ("", *PRESETS) or is_template(body)):
        return body
    remedy = f"write {', '.join(PRESETS)}, or quoted text or JSON with some of ${', $'.join(FIELDS)}"
    raise AlertSettingsError(f"`body` in {source} is neither a preset nor a template; {remedy}")


def _milliseconds(value: object, key: str, source: str) -> int:
    try:
        return round(1000 * read_seconds(str(value), 0, SECONDS_MAX))
    except BadValueError:
        raise AlertSettingsError(f"`{key}` in {source} is not a duration of up to 12h; write it like 5m") from None


def _checked_receiver(value: object, source: str) -> str:
    if isinstance(value, str) and value.isprintable() and (_is_url(value) or _is_command(value)):
        return value
    remedy = "write a URL with https:// or http:// and no login, or a command that begins with its absolute path"
    raise AlertSettingsError(f"{source} is neither a webhook nor a command; {remedy}")


def _is_url(text: str) -> bool:
    try:
        parts = urlsplit(text)
        is_usable = parts.scheme in ("http", "https") and parts.port != 0 and parts.username is None
    except ValueError:
        return False
    return is_usable and bool(parts.hostname) and re.fullmatch(r"[!-~]+", text) is not None


def _is_command(text: str) -> bool:
    try:
        return text.startswith("/") and bool(shlex.split(text))
    except ValueError:
        return False
