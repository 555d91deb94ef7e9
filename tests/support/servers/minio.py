"""Runs MinIO as a test object store. It is fast enough for benchmarks and keeps its data when it is killed."""

import os
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import psutil

from node.cli.demo.local_fleet import free_ports
from tests.support.orphans import die_with_the_parent
from tests.support.servers.buckets import CLOSED
from tests.support.servers.gates import KEY, SECRET

QUIET = {"MINIO_UPDATE": "off", "MINIO_BROWSER": "off", "MINIO_CALLHOME_ENABLE": "off"}  # disables outbound requests


class Minio:
    """A MinIO server. `inside` is a command prefix that runs it in another network namespace."""

    def __init__(self, folder: Path, host: str = "127.0.0.1", inside: tuple[str, ...] = ()) -> None:
        self.folder, self.host, self.inside, self.port = folder, host, inside, free_ports(1)[0]
        self.url = f"http://{host}:{self.port}"
        self._process: subprocess.Popen[bytes] | None = None

    @property
    def env(self) -> dict[str, str]:
        keys = {"AWS_ACCESS_KEY_ID": KEY, "AWS_SECRET_ACCESS_KEY": SECRET, "AWS_SESSION_TOKEN": ""}
        return {**CLOSED, **keys, "AWS_REGION": "us-east-1", "AWS_ENDPOINT_URL_S3": self.url}

    def start(self) -> None:
        self.folder.mkdir(exist_ok=True)
        env = {"PATH": os.environ["PATH"], "HOME": str(self.folder.parent), **QUIET}
        self._process = subprocess.Popen(
            [*self.inside, "minio", "server", "--quiet", "--address", f"{self.host}:{self.port}", str(self.folder)],
            env=env | {"MINIO_ROOT_USER": KEY, "MINIO_ROOT_PASSWORD": SECRET},
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            preexec_fn=die_with_the_parent,  # noqa: PLW1509
        )
        ready = [*self.inside, "curl", "-sf", "--noproxy", "*", f"{self.url}/minio/health/cluster"]
        while subprocess.run(ready, check=False).returncode:
            assert self._process.poll() is None, "minio has ended at its start"
            time.sleep(0.1)

    def new_bucket(self, name: str) -> str:
        login = ["--aws-sigv4", "aws:amz:us-east-1:s3", "--user", f"{KEY}:{SECRET}"]
        subprocess.run(
            [*self.inside, "curl", "-sf", "--noproxy", "*", *login, "-X", "PUT", f"{self.url}/{name}"], check=True
        )
        return f"s3://{name}"

    def processor_seconds(self) -> float:
        assert self._process is not None
        return float(sum(psutil.Process(self._process.pid).cpu_times()[:2]))

    def kill(self) -> None:
        if self._process is not None:
            self._process.kill()
            self._process.wait()


@contextmanager
def minio(folder: Path, host: str = "127.0.0.1", inside: tuple[str, ...] = ()) -> Iterator[Minio]:
    server = Minio(folder, host, inside)
    try:
        server.start()
        yield server
    finally:
        server.kill()
