"""Times large saves to a bucket beside s5cmd and rclone, in alternating rounds. The store is MinIO with TLS.

    wide     512 MiB in four files, at 3 MB/s per connection: the time to store them, and until the next attempt runs
    cpu      the same files with 4 GiB and no limit: the CPU time of each tool's processes, in both directions
    shards   eight shards, written as fast as the link takes them: from the first byte until the save is durable
    memory   the agent's peak memory for one file of 4 GiB and of 40 GiB. The store compresses them to fit one disk

The rivals get 32 requests per file on a limited link, start when the save is complete, and sync what they download.
They neither take a lease, nor hash the files for later. spore has its defaults.
"""

import argparse
import os
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import psutil

from node.cli.demo.local_fleet import free_ports
from tests.benchmarks import peers
from tests.support.clusters.rented import SPORE
from tests.support.orphans import die_with_the_parent
from tests.support.paths import ROOT
from tests.support.servers.buckets import CLOSED
from tests.support.servers.gates import KEY, SECRET
from tests.support.servers.long_links import Shape, long_link
from tests.support.servers.tls import new_certificate

MIB = 1 << 20
FILE_MIB = (320, 128, 48, 16)  # an optimizer's state is the largest file of a save
WIDE = Shape(0.02, 3e6, 1e12)
SHARDS, SHARD_MIB, SHARDED = 8, 128, Shape(0.02, 10e6, 50e6)

# Writes safetensors files of the given MiB at a rate, unless they exist. It prints the times of its start and its end.
TRAINER = """
import json, os, pathlib, sys, time
print(time.time())
save, rate = pathlib.Path(sys.argv[1]), float(sys.argv[2])
if not save.exists():
    draft = save if rate else save.parent.parent / "draft"
    draft.mkdir(parents=True)
    due = time.time()
    for number, mib in enumerate(map(int, sys.argv[3:])):
        with open(draft / f"shard-{number}.safetensors", "wb") as file:
            head = json.dumps({"w": {"dtype": "U8", "shape": [mib << 20], "data_offsets": [0, mib << 20]}}).ljust(120)
            file.write(len(head).to_bytes(8, "little") + head.encode())
            block = b"w" * (1 << 20) if "COMPRESSIBLE" in os.environ else os.urandom(1 << 20)
            for _ in range(mib):
                file.write(os.urandom(16) + block[16:])
                due += len(block) / rate if rate else 0
                time.sleep(max(0, due - time.time()))
    if not rate:
        os.sync()
        save.parent.mkdir(exist_ok=True)
        draft.rename(save)
print(time.time())
"""


@dataclass
class Cost:
    began: float
    ended: float = 0.0
    cpu_seconds: float = 0.0
    agent_mib: int = 0
    printed: tuple[float, ...] = ()


@dataclass
class Scene:
    """A store with an empty bucket, and one machine."""

    home: Path
    env: dict[str, str]
    shape: Shape | None

    @property
    def save(self) -> Path:
        return self.home / "project/outputs/checkpoint-100"

    def lose_machine(self) -> None:
        shutil.rmtree(self.home, ignore_errors=True)
        (self.home / "project").mkdir(parents=True)
        os.sync()

    def trainer(self, rate: float, *mib: int) -> list[object]:
        return [sys.executable, "-c", TRAINER, self.save, rate, *mib]

    def spore(self, trainer: list[object]) -> Cost:
        options = ["--name", "large", "--dir", self.save.parent, "--to", "s3://bucket/spore", "--again"]
        return self.measured(*SPORE, "run", *options, "--", *trainer)

    def copy(self, tool: str, is_upload: bool) -> Cost:
        if tool == "s5cmd":
            tuning = ["-c", 32, "-p", 8] if self.shape else []
            ends = (f"{self.save}/", "s3://bucket/rival/") if is_upload else ("s3://bucket/rival/*", f"{self.save}/")
            cost = self.measured("s5cmd", "cp", *tuning, *ends)
        else:
            tuning = ["--s3-upload-concurrency=32", "--s3-chunk-size=8M", "--s3-upload-cutoff=8M"]
            tuning += ["--multi-thread-streams=32", "--multi-thread-chunk-size=8M", "--multi-thread-cutoff=8M"]
            ends = (self.save, ":s3:bucket/rival") if is_upload else (":s3:bucket/rival", self.save)
            cost = self.measured("rclone", "copy", *(tuning if self.shape else []), *ends)
        if not is_upload:
            peers.synced(self.save)
            cost.ended = time.time()
        return cost

    def measured(self, *command: object) -> Cost:
        """Run a command. Its CPU time includes all processes that it starts, except the trainer."""
        cost, seconds = Cost(time.time()), {}
        with tempfile.TemporaryFile() as out, tempfile.TemporaryFile() as log:
            options = {"env": self.env, "cwd": self.home / "project", "stdout": out, "stderr": log}
            started = psutil.Popen(list(map(str, command)), **options)
            family = {started}
            while not os.waitid(os.P_PID, started.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT):
                with suppress(psutil.Error):
                    family.update(started.children(recursive=True))
                _sample(family, seconds, cost)
                time.sleep(0.05)
            cost.ended = time.time()
            _sample(family, seconds, cost)
            assert started.wait() == 0, os.pread(log.fileno(), MIB, 0).decode()
            if TRAINER in command:
                cost.printed = tuple(map(float, os.pread(out.fileno(), MIB, 0).split()))
        cost.cpu_seconds = sum(seconds.values())
        return cost


def _sample(family: set[psutil.Process], seconds: dict[int, float], cost: Cost) -> None:
    for process in family:
        with suppress(psutil.Error):
            words = process.cmdline()
            if words[2:3] == [TRAINER]:
                seconds[process.pid] = 0.0
            elif words or seconds.get(process.pid):
                seconds[process.pid] = sum(process.cpu_times()[:2])
            if "agent" in words:
                cost.agent_mib = max(cost.agent_mib, process.memory_info().rss // MIB)


@contextmanager
def scene_of(shape: Shape | None, compresses: bool = False) -> Iterator[Scene]:
    with ExitStack() as stack:
        scratch = tempfile.TemporaryDirectory(prefix="spore-large-", dir=os.environ.get("SPORE_BENCH_DIR"))
        base = Path(stack.enter_context(scratch))
        objects = tempfile.TemporaryDirectory(prefix="spore-store-", dir=os.environ.get("SPORE_BENCH_STORE", base))
        store = Path(stack.enter_context(objects))
        (store / "bucket").mkdir()
        certificate = new_certificate(base)
        key, mark, rest = certificate.read_text().partition("-----BEGIN CERTIFICATE")
        (base / "private.key").write_text(key)
        (base / "public.crt").write_text(mark + rest)
        port, limited_port, closed_port = free_ports(3)
        endpoint = f"https://127.0.0.1:{limited_port if shape else port}"
        env = {"PATH": os.environ["PATH"], "HOME": str(base / "home"), "PYTHONPATH": str(ROOT), **CLOSED}
        env |= {"AWS_ACCESS_KEY_ID": KEY, "AWS_SECRET_ACCESS_KEY": SECRET, "AWS_REGION": "us-east-1"}
        env |= {"AWS_ENDPOINT_URL": endpoint, "S3_ENDPOINT_URL": endpoint, "SSL_CERT_FILE": str(certificate)}
        env |= {"RCLONE_S3_ENDPOINT": endpoint, "RCLONE_S3_PROVIDER": "Minio", "RCLONE_S3_ENV_AUTH": "true"}
        env |= {"MINIO_ROOT_USER": KEY, "MINIO_ROOT_PASSWORD": SECRET, "MINIO_UPDATE": "off", "MINIO_BROWSER": "off"}
        env |= {"SPORE_METADATA_URL": f"http://127.0.0.1:{closed_port}"}
        if compresses:
            env |= {"MINIO_COMPRESSION_ENABLE": "on", "MINIO_COMPRESSION_EXTENSIONS": "", "COMPRESSIBLE": "1"}
            env |= {"MINIO_COMPRESSION_MIME_TYPES": "application/octet-stream"}
        command = ["minio", "server", "--quiet", "--certs-dir", base, "--address", f"127.0.0.1:{port}", store]
        quiet = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
        server = stack.enter_context(subprocess.Popen(command, env=env, preexec_fn=die_with_the_parent, **quiet))  # noqa: PLW1509
        stack.callback(server.kill)
        if shape:
            stack.enter_context(long_link(limited_port, port, shape))
        peers.wait_until(lambda: not subprocess.call(["s5cmd", "-r", "0", "ls"], env=env, **quiet), "MinIO answers", 20)
        scene = Scene(base / "home", env, shape)
        scene.lose_machine()
        yield scene


def there_and_back(tool: str, shape: Shape | None, mib: list[int], compresses: bool = False) -> tuple[Cost, Cost]:
    """Store a complete save, and then restore it on a new machine."""
    with scene_of(shape, compresses) as scene:
        trainer = scene.trainer(0, *mib)
        if tool == "spore":
            up = scene.spore(trainer)
            up.began = up.printed[1]
        else:
            scene.measured(*trainer)
            up = scene.copy(tool, is_upload=True)
        scene.lose_machine()
        if tool == "spore":
            down = scene.spore(trainer)
            down.ended = down.printed[0]
            assert down.printed[1] - down.printed[0] < 0.1, "the trainer has found no save"
        else:
            down = scene.copy(tool, is_upload=False)
        assert sum(path.stat().st_size for path in scene.save.iterdir()) // MIB == sum(mib)
        return up, down


def wide(tool: str) -> dict[str, float]:
    up, down = there_and_back(tool, WIDE, list(FILE_MIB))
    return {"seconds to store": up.ended - up.began, "seconds until the next attempt": down.ended - down.began}


def cpu(tool: str) -> dict[str, float]:
    up, down = there_and_back(tool, None, [8 * mib for mib in FILE_MIB])
    return {"CPU seconds to store": up.cpu_seconds, "CPU seconds to restore": down.cpu_seconds}


def shards(tool: str) -> dict[str, float]:
    with scene_of(SHARDED) as scene:
        trainer = scene.trainer(SHARDED.link_rate, *[SHARD_MIB] * SHARDS)
        saving = scene.spore(trainer) if tool == "spore" else scene.measured(*trainer)
        ended = saving.ended if tool == "spore" else scene.copy(tool, is_upload=True).ended
        return {"seconds from the first byte until durable": ended - saving.printed[0]}


def memory(tool: str) -> dict[str, float]:
    figures: dict[str, float] = {}
    for gib in (4, 40) if tool == "spore" else ():
        up, down = there_and_back(tool, None, [gib << 10], compresses=True)
        figures |= {f"MiB to store {gib} GiB": up.agent_mib, f"MiB to restore {gib} GiB": down.agent_mib}
    return figures


ROWS: dict[str, Callable[[str], dict[str, float]]] = {"wide": wide, "cpu": cpu, "shards": shards, "memory": memory}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("rows", nargs="*", choices=list(ROWS), metavar="ROW", help="all except `memory` by default")
    parser.add_argument("--tools", nargs="+", default=["spore", "s5cmd", "rclone"])
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the store is stopped
    for row in options.rows or ("wide", "cpu", "shards"):
        results: dict[tuple[str, str], list[float]] = defaultdict(list)
        for _ in range(options.rounds):
            for tool in options.tools:
                for figure, value in ROWS[row](tool).items():
                    results[figure, tool].append(value)
        for (figure, tool), values in sorted(results.items()):
            each = ", ".join(f"{value:.1f}" for value in values)
            print(f"{row}, {figure}: {tool} {statistics.median(values):.1f} ({each})", flush=True)


if __name__ == "__main__":
    main()
