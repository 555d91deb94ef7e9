"""Gets AWS credentials from botocore: roles, web identities, single sign-on, programs, containers and instances."""

from __future__ import annotations

import math
import sys
from contextlib import ExitStack, suppress
from pathlib import Path
from tempfile import NamedTemporaryFile, TemporaryFile
from typing import Any

from botocore import exceptions
from botocore.config import Config
from botocore.configloader import raw_config_parse
from botocore.credentials import ProcessProvider
from botocore.httpsession import URLLib3Session
from botocore.session import Session

from node.external.objectstore.credentials.aws_settings import Settings, parsed
from node.external.objectstore.credentials.renewal import Credential
from node.external.objectstore.credentials.sources import (
    ISSUER_SECONDS,
    METADATA_SECONDS,
    Env,
    authorities,
    from_library,
    installed,
    text_of,
    word,
)
from node.external.objectstore.values import BucketUnusableError
from protocol import shell

NONE = "there are no credentials for S3: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or AWS_PROFILE"
LOGINS = ("login_session", "sso_session", "sso_start_url")


def credential(settings: Settings) -> Credential:
    """Raises BucketUnusableError and BucketUnavailableError. Each call uses a new session, which has nothing cached."""
    return from_library("S3", lambda: _lookup(settings), _is_transient)


def _lookup(settings: Settings) -> Credential:
    try:
        with ExitStack() as files:
            return _converted(_session(settings, files).get_credentials())
    except exceptions.BotoCoreError as error:
        # botocore needs a compiled extension for `aws login`, and the AWS CLI has it.
        is_login = isinstance(error, exceptions.MissingDependencyException) or settings.profile().keys() & LOGINS
        if not (is_login and installed(settings.env, "aws")):
            raise
    command = shell.command("aws", "configure", "export-credentials", "--profile", settings.name)
    return _converted(ProcessProvider("cli", lambda: {"profiles": {"cli": {"credential_process": command}}}).load())


def _session(settings: Settings, files: ExitStack) -> Any:
    fixed = {
        "profile": None if settings.name == "default" else settings.name,
        "config_file": _readable(settings.config_file, files),
        "credentials_file": _readable(settings.credentials_file, files),
        "region": settings.region,
        "ca_bundle": authorities({**settings.env, "AWS_CA_BUNDLE": settings.ca_bundle}),
    }
    # As defaults without variables: botocore would take an empty AWS_PROFILE for a name, and ignores AWS_REGION.
    session = Session({name: (None, None, value, None) for name, value in fixed.items()})
    if settings.stated:
        session.set_config_variable("profile", settings.stated)
    limits = Config(connect_timeout=ISSUER_SECONDS, read_timeout=ISSUER_SECONDS, retries={"total_max_attempts": 2})
    session.set_default_client_config(limits)
    _be_lenient(session, settings.env)
    return session


def _be_lenient(session: Any, env: Env) -> None:
    """Accept token files that end in a newline, and ask for the instance's role directly despite HTTP_PROXY."""

    def strip(params: dict[str, str], **_: object) -> None:
        params["WebIdentityToken"] = params["WebIdentityToken"].strip()

    session.register("before-parameter-build.sts.AssumeRoleWithWebIdentity", strip)
    chain = session.get_component("credential_provider")
    with suppress(AttributeError):  # botocore has no options for these
        fetcher = chain.get_provider("iam-role")._role_fetcher
        fetcher._session = URLLib3Session(timeout=max(METADATA_SECONDS, fetcher._timeout))
    with suppress(KeyError, BucketUnusableError):
        variables = dict(env)
        token = text_of(variables.pop("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE")).strip()
        chain.get_provider("container-role")._environ = variables | {"AWS_CONTAINER_AUTHORIZATION_TOKEN": token}


def _readable(path: Path, files: ExitStack) -> str:
    """Return the path, or that of a private copy if botocore rejects a byte order mark or a repeated setting."""
    try:
        raw_config_parse(str(path))
    except exceptions.ConfigNotFound:
        pass
    except exceptions.ConfigParseError:
        is_nameless = sys.platform == "linux"  # only /proc can open such a file again
        copy = files.enter_context(TemporaryFile("w+") if is_nameless else NamedTemporaryFile("w+"))  # noqa: SIM115
        parsed(path).write(copy)
        copy.flush()
        return f"/proc/self/fd/{copy.fileno()}" if is_nameless else copy.name
    return str(path)


def _converted(found: Any) -> Credential:
    if found is None:
        raise BucketUnusableError(f"{NONE}, or give this machine a role")
    keys = found.get_frozen_credentials()
    expiry = getattr(found, "_expiry_time", None)  # without it, the store's rejection causes the renewal
    expires = expiry.timestamp() if expiry else math.inf
    return Credential(word(keys.access_key), keys.secret_key.strip(), word(keys.token or ""), expires=expires)


def _is_transient(error: Exception) -> bool:
    if isinstance(error, exceptions.ClientError):
        status = error.response.get("ResponseMetadata", {}).get("HTTPStatusCode", 0)
        return bool(status >= 500 or status == 429 or "Throttl" in error.response.get("Error", {}).get("Code", ""))
    if isinstance(error, exceptions.CredentialRetrievalError):
        return bool(error.kwargs.get("provider") == "container-role")
    return isinstance(error, exceptions.ConnectionError | exceptions.HTTPClientError)
