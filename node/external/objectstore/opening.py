"""Builds a `Bucket` from a location and the environment. No network access happens before the first request."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from urllib.parse import urlsplit

from node.external.objectstore.bucket import Bucket
from node.external.objectstore.credentials import aws
from node.external.objectstore.credentials.aws_settings import Settings
from node.external.objectstore.credentials.renewal import Credential, Credentials
from node.external.objectstore.directory import Directory
from node.external.objectstore.locations import FILE, OPTIONS, Location, read_endpoint
from node.external.objectstore.s3 import S3, url_at_aws
from node.external.objectstore.values import BucketUnusableError, RequestControl

SUPPORTED = {"s3": OPTIONS, "gs": ("storage_class", "kms_key", "requester_pays"), "az": ("storage_class",)}
# CoreWeave and Tigris: https://docs.coreweave.com/docs/products/storage/object-storage/buckets/configure-endpoints
VIRTUAL_HOSTS = ("cwobject.com", "cwlota.com", "t3.storage.dev", "fly.storage.tigris.dev")


def open_bucket(
    location: Location,
    control: RequestControl | None = None,
    env: Mapping[str, str] = os.environ,
    anonymous: bool = False,
) -> Bucket:
    """Return a bucket, which the caller must close. `anonymous` is for public buckets. Raises BucketUnusableError."""
    if location.scheme == FILE:
        return Directory(location, control or RequestControl())
    opener = {"s3": _s3, "gs": _gcs, "az": _azure}[location.scheme]
    try:
        for name in OPTIONS:
            if getattr(location, name) and name not in SUPPORTED[location.scheme]:
                raise ValueError(f"{name} does not apply to {location.scheme}://; remove that setting")
        return opener(location, control or RequestControl(), env, Credentials(Credential) if anonymous else None)
    except ValueError as error:
        raise BucketUnusableError(f"{location} cannot be used: {error}") from None


def _s3(location: Location, control: RequestControl, env: Mapping[str, str], override: Credentials | None) -> Bucket:
    settings = Settings(env, location.profile)
    region, endpoint = location.region or settings.region, location.endpoint or settings.endpoint
    style = location.addressing or settings.addressing
    base = _url_at(read_endpoint(endpoint), location.bucket, style) if endpoint else url_at_aws(location.bucket, region)
    trusting = {**env, "AWS_CA_BUNDLE": settings.ca_bundle}
    bucket = S3(location, base, override or Credentials(lambda: aws.credential(settings)), control, trusting)
    bucket.region = region
    return bucket


def _url_at(endpoint: str, bucket: str, style: str) -> str:
    """Return a bucket's URL. As in botocore, an IP address or a name that DNS cannot have requires path style."""
    parts = urlsplit(endpoint)
    is_usual = parts.hostname in VIRTUAL_HOSTS and "." not in bucket  # a wildcard certificate covers no further dot
    is_virtual = style == "virtual" or (style != "path" and is_usual)
    if is_virtual and re.fullmatch(r"[a-z0-9.-]+", bucket) and not re.fullmatch(r"[0-9.]+|.*:.*", parts.hostname or ""):
        return f"{parts.scheme}://{bucket}.{parts.netloc}{parts.path}"
    return f"{endpoint}/{bucket}"


def _gcs(location: Location, control: RequestControl, env: Mapping[str, str], override: Credentials | None) -> Bucket:
    from node.external.objectstore.credentials import google
    from node.external.objectstore.gcs import ENDPOINT, Gcs

    emulator = env.get("STORAGE_EMULATOR_HOST", "")
    if emulator and not location.endpoint:  # like Google's own libraries, send no credentials to an emulator
        endpoint, override = emulator if "://" in emulator else f"http://{emulator}", Credentials(Credential)
    else:
        endpoint = location.endpoint or ENDPOINT
    credentials = override or Credentials(lambda: google.credential(env))
    bucket = Gcs(location, f"{read_endpoint(endpoint)}/{location.bucket}", credentials, control, env)
    if location.requester_pays:
        bucket.payer = env.get("GOOGLE_CLOUD_QUOTA_PROJECT") or env.get("GOOGLE_CLOUD_PROJECT", "")
        if not bucket.payer:
            raise ValueError("requester pays needs the paying project in GOOGLE_CLOUD_PROJECT")
    return bucket


def _azure(location: Location, control: RequestControl, env: Mapping[str, str], override: Credentials | None) -> Bucket:
    from node.external.objectstore.azure import Azure
    from node.external.objectstore.credentials import microsoft

    settings = microsoft.Settings(env, location.account)
    base = f"{read_endpoint(location.endpoint or settings.endpoint)}/{location.bucket}"
    return Azure(location, base, override or Credentials(settings.credential), control, env)
