"""Finds AWS credentials, region and endpoint in the order of `botocore/credentials.py`.

The order is: the environment; a web identity (EKS); the profile (keys, a role, a program or single sign-on); a
container's role (ECS); the instance's role (IMDSv2, as `IMDSFetcher` in `botocore/utils.py`).
"""

from __future__ import annotations

import configparser
import hashlib
import math
import re
import shlex
import time
from collections.abc import Mapping
from datetime import datetime
from pathlib import Path
from typing import Any
from urllib.parse import urlencode, urlsplit

from node.objectstore.credentials import issuers
from node.objectstore.credentials.issuers import FORM, LINK_LOCAL, METADATA_SECONDS, Env, ask, fields_of, text_of, word
from node.objectstore.credentials.renewal import Credential
from node.objectstore.locations import read_endpoint
from node.objectstore.signatures import sign_v4
from node.objectstore.values import BucketError, BucketUnusableError

CONTAINER_HOSTS = ("169.254.170.2", "169.254.170.23", "fd00:ec2::23", "localhost", "127.0.0.1", "::1")
ROLES_MAX = 8  # length of a chain of `source_profile` references
FIELDS = ("AccessKeyId", "SecretAccessKey")
NONE = "there are no credentials for S3: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or AWS_PROFILE"


class Settings:
    """AWS settings. The files are reread on each call, because other programs write fresh keys to them."""

    def __init__(self, env: Env, profile: str = "") -> None:
        self._env = env
        self._stated = profile
        self._name = profile or env.get("AWS_PROFILE") or env.get("AWS_DEFAULT_PROFILE") or "default"

    @property
    def region(self) -> str:
        named = self._env.get("AWS_REGION") or self._env.get("AWS_DEFAULT_REGION") or self._profile().get("region")
        if named and not re.fullmatch(r"[\w-]+", named, re.ASCII):
            raise BucketUnusableError(f"{named!r} is not a region such as eu-west-1")
        return named or "us-east-1"

    def endpoint(self, service: str) -> str:
        if named := self._env.get(f"AWS_ENDPOINT_URL_{service.upper()}") or self._env.get("AWS_ENDPOINT_URL"):
            return named
        profile = self._profile()
        services = self._section("AWS_CONFIG_FILE", "config", f"services {profile.get('services')}")
        nested = re.search(r"endpoint_url\s*=\s*(\S+)", services.get(service) or profile.get(service, ""))
        return nested[1] if nested else profile.get("endpoint_url", "")

    def credential(self) -> Credential:
        env = self._env
        if not self._stated and (found := self._of_environment()):
            return found
        if not self._stated and env.get("AWS_WEB_IDENTITY_TOKEN_FILE") and env.get("AWS_ROLE_ARN"):
            return self._of_web_identity(env["AWS_ROLE_ARN"], env["AWS_WEB_IDENTITY_TOKEN_FILE"])
        return self._of_profile(self._name, ROLES_MAX) or self._of_machine()

    def _of_environment(self) -> Credential | None:
        key, secret = self._env.get("AWS_ACCESS_KEY_ID", ""), self._env.get("AWS_SECRET_ACCESS_KEY", "")
        if bool(key) != bool(secret):
            raise BucketUnusableError("only one of AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY is set")
        return Credential(word(key), secret.strip(), word(self._env.get("AWS_SESSION_TOKEN", ""))) if key else None

    def _profile(self, name: str = "") -> dict[str, str]:
        name = name or self._name
        found = self._section("AWS_CONFIG_FILE", "config", name if name == "default" else f"profile {name}")
        found |= self._section("AWS_SHARED_CREDENTIALS_FILE", "credentials", name)
        if not found and name != "default":
            raise BucketUnusableError(f"there is no profile {name} in ~/.aws/config or ~/.aws/credentials")
        return found

    def _section(self, variable: str, file: str, name: str) -> dict[str, str]:
        path = Path(self._env.get(variable) or issuers.home(self._env) / ".aws" / file).expanduser()
        parser = configparser.RawConfigParser(strict=False)
        try:
            parser.read(path, "utf-8-sig")
        # the original message would quote a line, which may contain a secret
        except (configparser.Error, UnicodeError):
            raise BucketUnusableError(f"{path} cannot be read: it is not a valid INI file") from None
        return dict(parser[name]) if parser.has_section(name) else {}

    def _of_profile(self, name: str, roles_left: int) -> Credential | None:
        profile = self._profile(name)
        if "role_arn" in profile and "web_identity_token_file" in profile:
            return self._of_web_identity(profile["role_arn"], profile["web_identity_token_file"])
        if "role_arn" in profile:
            return self._of_role(name, profile, roles_left)
        if "sso_session" in profile or "sso_start_url" in profile or "login_session" in profile:
            return self._of_program(["aws", "configure", "export-credentials", "--profile", name])
        if "credential_process" in profile and "aws_access_key_id" not in profile:
            return self._of_program(shlex.split(profile["credential_process"]) or ["false"])
        return _keys_of(profile)

    def _of_role(self, name: str, profile: Mapping[str, str], roles_left: int) -> Credential:
        source = profile.get("source_profile")
        if source and roles_left:
            credential = _keys_of(profile) if source == name else self._of_profile(source, roles_left - 1)
        elif profile.get("credential_source") == "Environment":
            credential = self._of_environment()
        else:
            credential = self._of_machine() if "credential_source" in profile else None
        if credential is None:
            raise BucketUnusableError(f"the profile {name} names a role, but no credentials to assume it")
        external = {"ExternalId": profile["external_id"]} if "external_id" in profile else {}
        return self._of_sts({"Action": "AssumeRole", "RoleArn": profile["role_arn"], **external}, credential)

    def _of_program(self, command: list[str]) -> Credential:
        return _credential_of(fields_of(issuers.output_of(self._env, command), command[0], *FIELDS))

    def _of_web_identity(self, role: str, path: str) -> Credential:
        form = {"Action": "AssumeRoleWithWebIdentity", "RoleArn": role, "WebIdentityToken": text_of(path).strip()}
        return self._of_sts(form, None)

    def _of_sts(self, form: Mapping[str, str], credential: Credential | None) -> Credential:
        region = self.region
        usual = f"https://sts.{region}.amazonaws.com{'.cn' if region.startswith('cn-') else ''}"
        url = urlsplit(read_endpoint(self.endpoint("sts") or usual))
        session = self._env.get("AWS_ROLE_SESSION_NAME") or "spore"
        body = urlencode({**form, "Version": "2011-06-15", "RoleSessionName": session})
        headers = {"host": url.netloc, **FORM}
        if credential is not None:
            payload = hashlib.sha256(body.encode()).hexdigest()
            sign_v4("POST", url.path or "/", "", headers, credential, (region, "sts"), time.time(), payload)
        values = dict(re.findall(r"<(\w+)>([^<]+)</\1>", ask(self._env, "POST", url.geturl(), headers, body)))
        if not values.keys() >= set(FIELDS):
            raise BucketUnusableError(f"{url.netloc} gives no credentials for {form['RoleArn']}")
        return _credential_of(values)

    def _of_machine(self) -> Credential:
        env = self._env
        relative = env.get("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI")
        url = f"http://{CONTAINER_HOSTS[0]}{relative}" if relative else env.get("AWS_CONTAINER_CREDENTIALS_FULL_URI")
        if url:
            return self._of_container(url)
        if env.get("AWS_EC2_METADATA_DISABLED", "").lower() == "true":
            raise BucketUnusableError(NONE)
        base = (env.get("AWS_EC2_METADATA_SERVICE_ENDPOINT") or LINK_LOCAL).rstrip("/") + "/latest"
        roles = f"{base}/meta-data/iam/security-credentials/"
        try:
            lasting = {"x-aws-ec2-metadata-token-ttl-seconds": "60"}
            token = ask(env, "PUT", f"{base}/api/token", lasting, seconds=METADATA_SECONDS)
            headers = {"x-aws-ec2-metadata-token": word(token)}
            role = word(ask(env, "GET", roles, headers, seconds=METADATA_SECONDS).partition("\n")[0])
            text = ask(env, "GET", roles + role, headers, seconds=METADATA_SECONDS)
        except BucketError:
            raise BucketUnusableError(f"{NONE}, or give this machine a role") from None
        return _credential_of(fields_of(text, "this machine's role", *FIELDS))

    def _of_container(self, url: str) -> Credential:
        if urlsplit(url).scheme != "https" and urlsplit(url).hostname not in CONTAINER_HOSTS:
            raise BucketUnusableError("AWS_CONTAINER_CREDENTIALS_FULL_URI is neither HTTPS nor a local address")
        path = self._env.get("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE")
        token = text_of(path).strip() if path else self._env.get("AWS_CONTAINER_AUTHORIZATION_TOKEN")
        text = ask(self._env, "GET", url, {"authorization": token} if token else {})
        return _credential_of(fields_of(text, "this container's role", *FIELDS))


def _keys_of(profile: Mapping[str, str]) -> Credential | None:
    key, secret = profile.get("aws_access_key_id"), profile.get("aws_secret_access_key")
    return Credential(word(key), secret, word(profile.get("aws_session_token", ""))) if key and secret else None


def _credential_of(values: Mapping[str, Any]) -> Credential:
    try:
        expires = datetime.fromisoformat(str(values.get("Expiration"))).timestamp()
    except ValueError:
        expires = math.inf
    token = word(str(values.get("SessionToken") or values.get("Token") or ""))
    return Credential(word(values["AccessKeyId"]), values["SecretAccessKey"], token, expires=expires)
