"""Finds plain AWS keys in the environment or a profile, in the order of `botocore/credentials.py`, or asks botocore."""

from __future__ import annotations

from node.external.objectstore.credentials.aws_settings import Settings
from node.external.objectstore.credentials.renewal import Credential
from node.external.objectstore.credentials.sources import word
from node.external.objectstore.values import BucketUnusableError

# With one of these settings, a profile's own keys may not be the ones to sign with.
INDIRECT = (
    "role_arn",
    "web_identity_token_file",
    "credential_process",
    "login_session",
    "sso_session",
    "sso_start_url",
)


def credential(settings: Settings) -> Credential:
    env = settings.env
    if not settings.stated:
        key, secret = env.get("AWS_ACCESS_KEY_ID", ""), env.get("AWS_SECRET_ACCESS_KEY", "")
        if bool(key) != bool(secret):
            raise BucketUnusableError("only one of AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY is set")
        if key:
            return _keys(key, secret, env.get("AWS_SESSION_TOKEN") or env.get("AWS_SECURITY_TOKEN", ""))
    profile = settings.profile()
    key, secret = profile.get("aws_access_key_id", ""), profile.get("aws_secret_access_key", "")
    has_web_identity = env.get("AWS_WEB_IDENTITY_TOKEN_FILE") and not settings.stated
    if key and secret and not has_web_identity and profile.keys().isdisjoint(INDIRECT):
        return _keys(key, secret, profile.get("aws_session_token") or profile.get("aws_security_token", ""))
    from node.external.objectstore.credentials import aws_library

    return aws_library.credential(settings)


def _keys(key: str, secret: str, token: str) -> Credential:
    return Credential(word(key), secret.strip(), word(token))
