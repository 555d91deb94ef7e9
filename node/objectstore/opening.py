"""Builds a `Bucket` from a location and the environment. No network access happens before the first request."""

import os
from collections.abc import Mapping

from node.objectstore.bucket import Bucket
from node.objectstore.directory import Directory
from node.objectstore.locations import FILE, OPTIONS, Location
from node.objectstore.values import BucketUnusableError, RequestControl

SUPPORTED = {"s3": OPTIONS, "gs": ("storage_class", "kms_key", "requester_pays"), "az": ("storage_class",)}


def open_bucket(
    location: Location,
    control: RequestControl | None = None,
    env: Mapping[str, str] = os.environ,
    anonymous: bool = False,
) -> Bucket:
    """Return a bucket, which the caller must close. `anonymous` is for public buckets. Raises BucketUnusableError.

    `env` has the endpoint and plain keys. For other credentials, the SDKs read the environment of the process.
    """
    control = control or RequestControl()
    if location.scheme == FILE:
        return Directory(location, control)
    from node.objectstore.transport import Transport

    try:
        for name in OPTIONS:
            if getattr(location, name) and name not in SUPPORTED[location.scheme]:
                raise ValueError(f"{name} does not apply to {location.scheme}://; remove that setting")
        return _imported(location.scheme)(location, Transport(control, env), anonymous)
    except ValueError as error:
        raise BucketUnusableError(f"{location} cannot be used: {error}") from None


def _imported(scheme: str) -> type[Bucket]:
    if scheme == "az":
        from node.objectstore.azure import Azure

        return Azure
    if scheme == "gs":
        from node.objectstore.gcs import Gcs

        return Gcs
    from node.objectstore.s3 import S3

    return S3
