"""The layout of the archives in tests/released, shared by the tool that writes them and the tests that read them."""

import json
import sqlite3
from contextlib import closing
from hashlib import sha256
from pathlib import Path

from tests.support.paths import ROOT
from tests.support.servers.buckets import Store

ARCHIVES = ROOT / "tests/released"
WRITTEN_AT = 1_735_689_600  # 2025-01-01, so everything that can expire has expired by the real clock
HOSTS = {"a": {"provider": "one"}, "b": {"provider": "two"}}
ROUTING = {
    "copy_max": "128 KiB",
    "settle_seconds": 0.3,
    "snapshot_seconds_min": 1,
    "flush_seconds": 2,
    "min_copies": 1,
    "auto_sync_interval_seconds": 2,
}
DATABASE = "game/a/games/live.db"


def hashes_below(folder: Path) -> dict[str, str]:
    """Return the SHA-256 of each file, except those in which spore describes the directory."""
    files = {str(path.relative_to(folder)): path for path in sorted(folder.rglob("*")) if path.is_file()}
    own = (name for name in files if not name.startswith(".spore"))
    return {name: sha256(files[name].read_bytes()).hexdigest() for name in own}


def rows_in(path: Path) -> int:
    with closing(sqlite3.connect(f"file:{path}?mode=ro", uri=True)) as database:
        return database.execute("SELECT count(*) FROM games").fetchone()[0]


def bucket_env(store: Store) -> dict[str, str]:
    """Return the variables for using a store without its gate, which rejects the signatures of a moved clock."""
    return store.env | {"AWS_ENDPOINT_URL_S3": f"http://127.0.0.1:{store.port}"}


def download_buckets(store: Store, folder: Path) -> None:
    """Write each object's content to a file named by its hash, and its key and metadata to `objects.json`."""
    folder.mkdir()
    objects = []
    for bucket in (each["Name"] for each in store.sdk.list_buckets()["Buckets"]):
        for key, content in store.contents(f"s3://{bucket}").items():
            file = folder / sha256(content).hexdigest()
            file.write_bytes(content)
            metadata = store.sdk.head_object(Bucket=bucket, Key=key)["Metadata"]
            objects.append({"bucket": bucket, "key": key, "metadata": metadata, "file": file.name})
    (folder / "objects.json").write_text(json.dumps(objects, indent=1))


def upload_bucket(store: Store, folder: Path, bucket: str) -> str:
    """Copy a downloaded bucket into a new one, and return its URL."""
    url = store.new_bucket()
    for each in json.loads((folder / "objects.json").read_text()):
        if each["bucket"] == bucket:
            content = (folder / each["file"]).read_bytes()
            name = url.removeprefix("s3://")
            store.sdk.put_object(Bucket=name, Key=each["key"], Body=content, Metadata=each["metadata"])
    return url
