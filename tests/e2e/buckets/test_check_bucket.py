"""`make test-bucket`, against a mock."""

import os
import re
import subprocess
import sys

import pytest

from tests.support.paths import ROOT
from tests.support.servers.buckets import Store, served_fixture, store_fixture  # noqa: F401
from tests.support.servers.gates import KEY, SECRET

pytestmark = pytest.mark.processes


def checked(store: Store, url: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "tests.tools.check_bucket", url, "20"]
    done = subprocess.run(command, cwd=ROOT, env=os.environ | store.env, capture_output=True, text=True, check=False)
    assert not [word for word in (KEY, SECRET, store.gate.url, url) if word in done.stdout]
    return done


def results_in(table: str) -> list[str]:
    return re.findall(r"\| (\w+) +\| +[\d.]+ \|", table)


@pytest.mark.main
def test_a_working_bucket_passes_and_keeps_only_what_it_had(store: Store) -> None:
    url = store.new_bucket()
    store.sdk.put_bucket_versioning(Bucket=url.removeprefix("s3://"), VersioningConfiguration={"Status": "Enabled"})
    store.write(f"{url}/team/theirs", b"data")
    done = checked(store, f"{url}/team")
    assert (done.returncode, results_in(done.stdout)) == (0, ["ok"] * 14), done.stdout + done.stderr
    assert re.findall(r"(\w+) rate .* MB/s: 17.0 MiB in", done.stdout) == ["upload", "download"]
    listed = store.sdk.list_object_versions(Bucket=url.removeprefix("s3://"))
    assert [row["Key"] for row in listed["Versions"] + listed.get("DeleteMarkers", [])] == ["team/theirs"]
    assert store.unfinished(url) == []


def test_a_missing_bucket_fails_with_a_table(store: Store) -> None:
    done = checked(store, "s3://mistyped")
    assert (done.returncode, results_in(done.stdout)[:2]) == (1, ["FAILED", "skipped"])
