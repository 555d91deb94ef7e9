"""Object stores for tests, on loopback: moto for S3 and GCS, and Azurite for Azure, each behind a `Gate` proxy.

    with s3_store() as store:
        url = store.new_bucket()            # "s3://bucket-1"
        ... run spore with `store.env` ...
        assert store.contents(url) == {"a.txt": b"a"}

Tests read and write a store's contents with the provider's own library, bypassing the proxy. A store takes seconds to
start, so share one per module and use a bucket per test. The servers exit with the test process.
"""

import base64
import itertools
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cached_property
from pathlib import Path
from typing import Any

import pytest

from node.objectstore.bucket import Bucket
from node.objectstore.locations import read_location
from node.objectstore.opening import open_bucket
from node.objectstore.values import RequestControl
from tests.support.servers.gates import KEY, SECRET, Gate

ACCOUNT, ACCOUNT_KEY = "tests", base64.b64encode(b"a key of the tests").decode()
NOWHERE = "/nonexistent"
# These settings keep a test from finding real credentials or querying a metadata service.
CLOSED = {
    "AWS_EC2_METADATA_DISABLED": "true",
    "AWS_CONFIG_FILE": NOWHERE,
    "AWS_SHARED_CREDENTIALS_FILE": NOWHERE,
    "NO_GCE_CHECK": "true",
    "CLOUDSDK_CONFIG": NOWHERE,
    "AZURE_TOKEN_CREDENTIALS": "EnvironmentCredential",
}
_MOTO = """
import logging, os, sys, threading
from moto.s3.models import FakeKey
from moto.s3.responses import S3Response
from moto.server import create_backend_app
from werkzeug.serving import WSGIRequestHandler, make_server
logging.disable(logging.ERROR)
WSGIRequestHandler.disable_nagle_algorithm = True
# S3 checks a write's condition and stores the object in one step. moto lets another thread write in between.
writing = threading.Lock()
put_object = S3Response.put_object
def put_atomically(response):
    with writing:
        return put_object(response)
S3Response.put_object = put_atomically
# moto computes an ETag at its first use, from a buffer whose position all threads share, and keeps a wrong one forever.
compute_etag = FakeKey.etag.fget
def etag_under_lock(key):
    with key.lock:
        return compute_etag(key)
FakeKey.etag = property(etag_under_lock)
server = make_server("127.0.0.1", 0, create_backend_app("s3"), threaded=True)
threading.Thread(target=server.serve_forever, daemon=True).start()
print(f"listens on http://127.0.0.1:{server.port}", flush=True)
sys.stdin.read()
os._exit(0)
"""
_UNTIL_INPUT_ENDS = 'exec 3<&0; "$@" & server=$!; cat <&3 >/dev/null; kill -9 $server'


class Store:
    """A test object store. `env` has all the variables that spore needs to use it."""

    scheme = "s3"

    def __init__(self, port: int, host: str = "127.0.0.1") -> None:
        self.port = port
        self.gate = Gate(port, self.scheme, host)
        self._numbers = itertools.count(1)

    @property
    def env(self) -> dict[str, str]:
        keys = {"AWS_ACCESS_KEY_ID": KEY, "AWS_SECRET_ACCESS_KEY": SECRET, "AWS_SESSION_TOKEN": "", "AWS_PROFILE": ""}
        return {**CLOSED, **keys, "AWS_REGION": "us-east-1", "AWS_ENDPOINT_URL_S3": self.gate.url}

    def new_bucket(self) -> str:
        name = f"bucket-{next(self._numbers)}"
        self._create(name)
        return f"{self.scheme}://{name}"

    def open(self, url: str, control: RequestControl | None = None) -> Bucket:
        return open_bucket(read_location(url), control, self.env)

    def contents(self, url: str) -> dict[str, bytes]:
        """Return the objects under a prefix, by relative key. Markers of work in progress vanish at any moment."""
        location = read_location(url)
        listed = self._keys(location.bucket, location.folder)
        keys = [key for key in listed if "/deleting/" not in key and ".spore/unfinished/" not in key]
        return {key.removeprefix(location.folder): self._read(location.bucket, key) for key in keys}

    def write(self, url: str, content: bytes) -> None:
        bucket, _, key = url.partition("://")[2].partition("/")
        self._write(bucket, key, content)

    def unfinished(self, url: str) -> list[str]:
        """Return the keys of unfinished multipart uploads."""
        listed = self.sdk.list_multipart_uploads(Bucket=read_location(url).bucket)
        return [upload["Key"] for upload in listed.get("Uploads", ())]

    @cached_property
    def sdk(self) -> Any:
        import boto3
        from botocore.config import Config

        session = boto3.Session(KEY, SECRET, region_name="us-east-1")
        config = Config(
            proxies={}, request_checksum_calculation="when_required", response_checksum_validation="when_required"
        )
        return session.client("s3", endpoint_url=f"http://127.0.0.1:{self.port}", config=config)

    def close(self) -> None:
        self.gate.close()
        if "sdk" in self.__dict__:
            self.sdk.close()

    def _create(self, bucket: str) -> None:
        self.sdk.create_bucket(Bucket=bucket)

    def _keys(self, bucket: str, prefix: str) -> list[str]:
        pages = self.sdk.get_paginator("list_objects_v2").paginate(Bucket=bucket, Prefix=prefix)
        return [row["Key"] for page in pages for row in page.get("Contents", ())]

    def _read(self, bucket: str, key: str) -> bytes:
        return bytes(self.sdk.get_object(Bucket=bucket, Key=key)["Body"].read())

    def _write(self, bucket: str, key: str, content: bytes) -> None:
        self.sdk.put_object(Bucket=bucket, Key=key, Body=content)


class GoogleStore(Store):
    """moto behind a proxy that behaves as GCS is documented, because no emulator has the XML API's multipart
    uploads.
    """

    scheme = "gs"

    @property
    def env(self) -> dict[str, str]:
        return {**CLOSED, "STORAGE_EMULATOR_HOST": self.gate.url}


class AzureStore(Store):
    scheme = "az"

    @property
    def env(self) -> dict[str, str]:
        return {**CLOSED, "AZURE_STORAGE_CONNECTION_STRING": self._connection_string(self.gate.url)}

    def _connection_string(self, url: str) -> str:
        return f"AccountName={ACCOUNT};AccountKey={ACCOUNT_KEY};BlobEndpoint={url}/{ACCOUNT};"

    @cached_property
    def sdk(self) -> Any:
        from azure.storage.blob import BlobServiceClient

        direct = self._connection_string(f"http://127.0.0.1:{self.port}")
        return BlobServiceClient.from_connection_string(direct, use_env_settings=False)

    def unfinished(self, url: str) -> list[str]:
        container = self.sdk.get_container_client(read_location(url).bucket)
        begun = {blob.name for blob in container.list_blobs(include=["uncommittedblobs"])}
        return sorted(begun - {blob.name for blob in container.list_blobs()})

    def _create(self, bucket: str) -> None:
        self.sdk.create_container(bucket)

    def _keys(self, bucket: str, prefix: str) -> list[str]:
        return [blob.name for blob in self.sdk.get_container_client(bucket).list_blobs(prefix or None)]

    def _read(self, bucket: str, key: str) -> bytes:
        return bytes(self.sdk.get_blob_client(bucket, key).download_blob().readall())

    def _write(self, bucket: str, key: str, content: bytes) -> None:
        self.sdk.get_blob_client(bucket, key).upload_blob(content, overwrite=True)


@contextmanager
def s3_store() -> Iterator[Store]:
    with _serving([sys.executable, "-c", _MOTO], {}, Store) as store:
        yield store


@contextmanager
def gcs_store() -> Iterator[Store]:
    with _serving([sys.executable, "-c", _MOTO], {}, GoogleStore) as store:
        yield store


@contextmanager
def azure_store() -> Iterator[Store]:
    beside = Path(sys.prefix, "azurite/node_modules/.bin")
    program = shutil.which("azurite-blob", path=f"{beside}:{os.environ['PATH']}")
    if program is None:
        pytest.skip("Azurite is not installed: tests/setup/azurite.sh")
    with tempfile.TemporaryDirectory() as folder:
        options = ["--blobHost", "127.0.0.1", "--blobPort", "0", "--location", folder, "--silent"]
        command = [
            "sh",
            "-c",
            _UNTIL_INPUT_ENDS,
            "sh",
            program,
            *options,
            "--disableTelemetry",
            "--skipApiVersionCheck",
        ]
        with _serving(command, {"AZURITE_ACCOUNTS": f"{ACCOUNT}:{ACCOUNT_KEY}"}, AzureStore) as store:
            yield store


STORES = {"s3": s3_store, "gs": gcs_store, "az": azure_store}


@contextmanager
def _serving(command: list[str], env: dict[str, str], kind: type[Store]) -> Iterator[Store]:
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True, env=os.environ | CLOSED | env) as server:
        assert server.stdout is not None
        ports = (found[1] for line in server.stdout if (found := re.search(r"listens on \S+:(\d+)", line)))
        store = kind(int(next(ports)))
        try:
            yield store
        finally:
            store.close()


@pytest.fixture(scope="module", name="served")
def served_fixture() -> Iterator[Store]:
    with s3_store() as store:
        yield store


@pytest.fixture(name="store")
def store_fixture(served: Store) -> Store:
    """Return the module's S3 store with its proxy reset."""
    served.gate.reset()
    return served
