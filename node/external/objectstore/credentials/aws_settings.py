"""Reads the AWS settings from the environment and from files in the format of `botocore/configloader.py`."""

from __future__ import annotations

import configparser
import re
import shlex
from contextlib import suppress
from pathlib import Path

from node.external.objectstore.credentials.sources import Env, home
from node.external.objectstore.values import BucketUnusableError


class Settings:
    """AWS settings. The files are reread on each call, because other programs write fresh keys to them."""

    def __init__(self, env: Env, profile: str = "") -> None:
        self.env = env
        self.stated = profile  # it takes precedence over keys in the environment
        self.name = profile or env.get("AWS_PROFILE") or env.get("AWS_DEFAULT_PROFILE") or "default"
        self.config_file = self._path("AWS_CONFIG_FILE", "config")
        self.credentials_file = self._path("AWS_SHARED_CREDENTIALS_FILE", "credentials")

    @property
    def region(self) -> str:
        named = self.env.get("AWS_REGION") or self.env.get("AWS_DEFAULT_REGION") or self.profile().get("region")
        if named and not re.fullmatch(r"[\w-]+", named, re.ASCII):
            raise BucketUnusableError(f"{named!r} is not a region such as eu-west-1")
        return named or "us-east-1"

    @property
    def endpoint(self) -> str:
        if named := self.env.get("AWS_ENDPOINT_URL_S3") or self.env.get("AWS_ENDPOINT_URL"):
            return named
        profile = self.profile()
        services = self._section("services", profile.get("services", ""))
        return _nested(services.get("s3") or profile.get("s3", ""), "endpoint_url") or profile.get("endpoint_url", "")

    @property
    def addressing(self) -> str:
        return _nested(self._optional("s3"), "addressing_style")

    @property
    def ca_bundle(self) -> str:
        return self.env.get("AWS_CA_BUNDLE") or self._optional("ca_bundle")

    def profile(self) -> dict[str, str]:
        found, keys = self._section("profile", self.name), parsed(self.credentials_file)
        found |= dict(keys[self.name]) if keys.has_section(self.name) else {}
        if not found and self.name != "default":
            raise BucketUnusableError(f"there is no profile {self.name} in ~/.aws/config or ~/.aws/credentials")
        return found

    def _optional(self, setting: str) -> str:
        """Return a setting of the profile. Keys, region and endpoint in the environment work without a valid one."""
        with suppress(BucketUnusableError):
            return self.profile().get(setting, "")
        return ""

    def _section(self, kind: str, name: str) -> dict[str, str]:
        """Return the last section `[KIND NAME]` of the config file. The name may be in quotes."""
        parser, found = parsed(self.config_file), {}
        for title in parser.sections():
            with suppress(ValueError):
                words = ["profile", title] if title == "default" else shlex.split(title)
                if words == [kind, name] or title == f"{kind} {name}":
                    found = dict(parser[title])
        return found

    def _path(self, variable: str, file: str) -> Path:
        return Path(self.env.get(variable) or home(self.env) / ".aws" / file).expanduser()


def parsed(path: Path) -> configparser.RawConfigParser:
    """Parse an INI file, which may be absent, start with a byte order mark, or repeat a setting."""
    parser = configparser.RawConfigParser(strict=False)
    try:
        parser.read(path, "utf-8-sig")
    # the original message would quote a line, which may contain a secret
    except (configparser.Error, UnicodeError):
        raise BucketUnusableError(f"{path} cannot be read: it is not a valid INI file") from None
    return parser


def _nested(block: str, setting: str) -> str:
    found = re.search(rf"{setting}\s*=\s*(\S+)", block)
    return found[1] if found else ""
