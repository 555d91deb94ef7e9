"""Parses bucket URLs: `s3://BUCKET/PREFIX`, `gs://BUCKET/PREFIX` and `az://CONTAINER/PREFIX`, and directories."""

import os
import re
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlsplit
from zlib import crc32

SCHEMES = {"s3": "s3", "s3a": "s3", "gs": "gs", "gcs": "gs", "az": "az", "azure": "az"}
KEY_BYTES_MAX = 1024  # of UTF-8 on S3 and GCS; Azure counts characters
OWN_FOLDER = ".spore"  # in a bucket: everything of a backup but the newest versions
NEWER = "newer"  # in that folder: versions that could not replace the object under their name
FILE = "file"  # the scheme of a directory
VOLUME = f"{OWN_FOLDER}/volume"  # in a directory: its random ID, which is the same at every mount point
OPTIONS = ("addressing", "storage_class", "encryption", "kms_key", "requester_pays")
SETTINGS = ("endpoint", "region", "profile", *OPTIONS)  # named alike in the hosts file and on the command line
# AWS reserves these suffixes for directory buckets and their access points, and botocore goes by them at any endpoint:
# https://docs.aws.amazon.com/AmazonS3/latest/userguide/directory-bucket-naming-rules.html
DIRECTORY_BUCKETS = ("--x-s3", "--xa-s3")

_URL = re.compile(r"([A-Za-z][A-Za-z0-9+]*)://([^/]*)/?(.*)", re.DOTALL)
_BUCKET = re.compile(r"[A-Za-z0-9$][A-Za-z0-9._-]{0,254}")
_AZURE_HOST = re.compile(r"([a-z0-9]{3,24})\.blob\.core\.windows\.net")
_WORD = re.compile(r"[A-Za-z0-9-]{0,64}")


@dataclass(frozen=True, slots=True)
class Location:
    """A bucket and a key prefix. An empty endpoint, region, profile or account is taken from the environment."""

    scheme: str  # s3, gs, az or file
    bucket: str  # for a directory, its absolute path
    prefix: str = ""  # as typed, including any trailing slash; not URL-decoded
    endpoint: str = ""
    region: str = ""
    profile: str = ""  # AWS only; for a directory, the ID that its volume must have
    account: str = ""  # Azure only
    addressing: str = ""  # path or virtual; S3 only
    storage_class: str = ""
    encryption: str = ""  # S3 only
    kms_key: str = ""
    requester_pays: bool = False

    def __str__(self) -> str:
        return self.url(self.prefix).removesuffix("" if self.prefix else "/")

    @property
    def folder(self) -> str:
        """The prefix with a trailing slash, or "" for the whole bucket."""
        return self.prefix if self.prefix.endswith("/") or not self.prefix else f"{self.prefix}/"

    def key(self, name: str) -> str:
        return self.folder + name

    def url(self, key: str) -> str:
        if self.scheme == FILE:
            return f"{Path(self.bucket).as_uri()}/{key}"
        account = f"{self.account}@" if self.account else ""
        return f"{self.scheme}://{account}{self.bucket}/{key}"

    def holds(self, other: Location) -> bool:
        """Return whether `other` is at or under this location."""
        same = (self.scheme, self.bucket, self.account) == (other.scheme, other.bucket, other.account)
        return same and other.folder.startswith(self.folder)


def settings_of(holder: object) -> dict[str, Any]:
    """Return the bucket settings that are set in a location, a hosts file entry or a command's options."""
    return {name: value for name in SETTINGS if (value := getattr(holder, name))}


def is_url(text: str) -> bool:
    """Return whether the text looks like a URL, valid or not, rather than a path."""
    return _URL.fullmatch(text) is not None


def directory_in(text: str | None) -> Path | None:
    """Return the real path that a value of `--to` names. Return None for a bucket, `s3:/typo` or `host:path`."""
    if text and text.startswith(f"{FILE}:///"):
        text = unquote(text.removeprefix(f"{FILE}://"), errors="surrogateescape")
    if not text or ":" in text.partition("/")[0]:
        return None
    return Path(os.path.realpath(os.path.expanduser(text)))


def directory_location(root: Path) -> Location:
    """Return the location of the volume that is at a path now."""
    return Location(FILE, str(root), profile=volume_id(root))


def volume_id(root: Path) -> str:
    """Return a short form of the ID that `spore run --to` gave a directory, or "" if none can be read."""
    try:
        return f"{crc32((root / VOLUME).read_bytes()):08x}"
    except OSError:
        return ""


def read_location(text: str, endpoint: str = "", region: str = "", profile: str = "") -> Location:
    """Parse a URL. An Azure account is given as `az://ACCOUNT@CONTAINER` or by its HTTPS URL. Raises ValueError."""
    match = _URL.fullmatch(text)
    stated_scheme = match[1].lower() if match else ""
    if match and stated_scheme == "https" and (host := _AZURE_HOST.fullmatch(match[2].lower())):
        if "?" in match[3]:
            raise ValueError("a SAS token does not belong in an address; put it into AZURE_STORAGE_SAS_TOKEN")
        return replace(read_location(f"az://{match[3]}", endpoint), account=host[1])
    if not match or stated_scheme not in SCHEMES:
        raise ValueError(f"{text} is not a bucket; write s3://BUCKET/PREFIX, gs://… or az://CONTAINER/PREFIX")
    scheme = SCHEMES[stated_scheme]
    account, _, bucket = match[2].rpartition("@") if scheme == "az" else ("", "", match[2])
    if "@" in bucket or not _WORD.fullmatch(account):
        raise ValueError(f"credentials do not belong in an address of {scheme}://; they come from the environment")
    if not _BUCKET.fullmatch(bucket):
        raise ValueError(f"{text} has an invalid bucket name; use letters, digits, dots and dashes")
    if scheme == "s3" and bucket.endswith(DIRECTORY_BUCKETS):
        raise ValueError(f"{text} is a directory bucket (S3 Express One Zone); spore needs a general purpose bucket")
    if {".", ".."} & set(match[3].split("/")):
        raise ValueError(f"{text} contains . or .., which buckets do not resolve")
    if not _WORD.fullmatch(region):
        raise ValueError(f"{region} is not a region such as eu-west-1")
    return Location(scheme, bucket, match[3], endpoint and read_endpoint(endpoint), region, profile, account)


def read_endpoint(text: str) -> str:
    """Normalize an endpoint URL: https by default, and no trailing slash. Raises ValueError."""
    url = text.strip() if "://" in text else f"https://{text.strip()}"
    try:
        parts = urlsplit(url)
        good = parts.scheme in ("http", "https") and parts.hostname and parts.port != 0
    except ValueError:
        good = False
    if not good or re.search(r"[^!-~]|[?#@]", url):
        raise ValueError("the endpoint is not a server address such as https://minio.example.org:9000")
    return url.rstrip("/")
