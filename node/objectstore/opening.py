"""Builds a `Bucket` from a location and the environment. No network access happens before the first request."""

from __future__ import annotations

import os
from collections.abc import Mapping

from node.objectstore.azure import Azure
from node.objectstore.bucket import Bucket
from node.objectstore.credentials import aws, google, microsoft
from node.objectstore.credentials.renewal import Credential, Credentials
from node.objectstore.gcs import ENDPOINT, Gcs
from node.objectstore.locations import Location, read_endpoint
from node.objectstore.s3 import S3, url_at_aws
from node.objectstore.values import BucketUnusableError, RequestControl


def open_bucket(
    location: Location,
    control: RequestControl | None = None,
    env: Mapping[str, str] = os.environ,
    anonymous: bool = False,
) -> Bucket:
    """Return a bucket, which the caller must close. `anonymous` is for public buckets. Raises BucketUnusableError."""
    opener = {"s3": _s3, "gs": _gcs, "az": _azure}[location.scheme]
    try:
        return opener(location, control or RequestControl(), env, Credentials(Credential) if anonymous else None)
    except ValueError as error:
        raise BucketUnusableError(f"{location} cannot be used: {error}") from None


def _s3(location: Location, control: RequestControl, env: Mapping[str, str], override: Credentials | None) -> Bucket:
    settings = aws.Settings(env, location.profile)
    region, endpoint = location.region or settings.region, location.endpoint or settings.endpoint("s3")
    base = f"{read_endpoint(endpoint)}/{location.bucket}" if endpoint else url_at_aws(location.bucket, region)
    bucket = S3(location, base, override or Credentials(settings.credential), control, env)
    bucket.region = region
    return bucket


def _gcs(location: Location, control: RequestControl, env: Mapping[str, str], override: Credentials | None) -> Bucket:
    emulator = env.get("STORAGE_EMULATOR_HOST", "")
    if emulator and not location.endpoint:  # like Google's own libraries, send no credentials to an emulator
        endpoint, override = emulator if "://" in emulator else f"http://{emulator}", Credentials(Credential)
    else:
        endpoint = location.endpoint or ENDPOINT
    credentials = override or Credentials(lambda: google.credential(env))
    return Gcs(location, f"{read_endpoint(endpoint)}/{location.bucket}", credentials, control, env)


def _azure(location: Location, control: RequestControl, env: Mapping[str, str], override: Credentials | None) -> Bucket:
    settings = microsoft.Settings(env, location.account)
    base = f"{read_endpoint(location.endpoint or settings.endpoint)}/{location.bucket}"
    return Azure(location, base, override or Credentials(settings.credential), control, env)
