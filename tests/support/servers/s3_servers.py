"""Real S3 servers on loopback, as tests/setup/stores.sh installs them: Ceph, Garage, SeaweedFS and rclone.

    with real_store("ceph", tmp_path) as (store, server):
        url = store.new_bucket()

Each server accepts the keys of `gates`, sends no telemetry, and exits with the test process.
"""

import json
import os
import socket
import subprocess
import sys
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from node.cli.demo.local_fleet import free_ports
from tests.support.orphans import die_with_the_parent
from tests.support.servers.buckets import Store
from tests.support.servers.gates import KEY, SECRET

INSTALLED = Path(sys.prefix, "stores")
START_SECONDS = 240  # Ceph needs half a minute on an idle machine


class Server:
    """The processes of one store. The last one serves S3 on `port`."""

    PROGRAM = ""  # below INSTALLED

    def __init__(self, folder: Path) -> None:
        self.folder, self.program = folder, INSTALLED / self.PROGRAM
        self.port, *self.other_ports = free_ports(8)
        self.env = {"PATH": f"{self.program.parent}:{os.environ['PATH']}", "HOME": str(folder)}
        self._processes: list[subprocess.Popen[bytes]] = []

    def start(self) -> None:
        raise NotImplementedError

    def crash(self, seconds: float) -> None:
        """Kill the process that serves S3, and start it again after a pause. Return when it listens."""
        process = self._processes.pop()
        process.kill()
        process.wait()
        time.sleep(seconds)
        self._spawn(*process.args)
        _retried(self._connect)

    def _connect(self) -> None:
        if self._processes[-1].poll() is not None:
            pytest.fail(f"the server has exited: {(self.folder / 'server.log').read_text(errors='replace')[-1000:]}")
        socket.create_connection(("127.0.0.1", self.port)).close()

    def stop(self) -> None:
        for process in reversed(self._processes):
            process.kill()
            process.wait()

    def _spawn(self, *command: object) -> None:
        with (self.folder / "server.log").open("ab") as log:
            options = {"stdout": log, "stderr": log, "env": self.env, "cwd": self.folder}
            self._processes.append(subprocess.Popen([*map(str, command)], preexec_fn=die_with_the_parent, **options))  # noqa: PLW1509

    def _run(self, *command: object) -> str:
        options = {"env": self.env, "cwd": self.folder, "timeout": START_SECONDS}
        done = subprocess.run([*map(str, command)], capture_output=True, text=True, check=False, **options)
        assert done.returncode == 0, f"{command}: {done.stderr[-1000:]}"
        return done.stdout


class Rclone(Server):
    PROGRAM = "s3/bin/rclone"

    def start(self) -> None:
        (self.folder / "data").mkdir()
        options = ("--addr", f"127.0.0.1:{self.port}", "--auth-key", f"{KEY},{SECRET}", "--config", os.devnull)
        self._spawn("rclone", "serve", "s3", "data", *options)


class SeaweedFs(Server):
    PROGRAM = "s3/bin/weed"

    def start(self) -> None:
        user = {"name": "tests", "credentials": [{"accessKey": KEY, "secretKey": SECRET}], "actions": ["Admin"]}
        (self.folder / "users.json").write_text(json.dumps({"identities": [user]}))
        listeners = [f"{role}.port{kind}" for role in ("s3", "master", "volume", "filer") for kind in ("", ".grpc")]
        ports = [f"-{name}={port}" for name, port in zip(listeners, [self.port, *self.other_ports], strict=True)]
        private = ["-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.telemetry=false", "-s3.port.iceberg=0"]
        sockets = ["-s3.localSocket=s3.sock", "-filer.localSocket=filer.sock"]
        volumes = ["-dir=.", "-master.volumeSizeLimitMB=256", "-volume.max=100", "-volume.minFreeSpace=0"]
        self._spawn("weed", "server", "-s3", "-s3.config=users.json", *ports, *private, *sockets, *volumes)


class Garage(Server):
    PROGRAM = "garage/bin/garage"

    def start(self) -> None:
        rpc = f"127.0.0.1:{self.other_ports[0]}"
        settings = {"metadata_dir": "meta", "data_dir": "data", "db_engine": "sqlite", "replication_factor": 1}
        settings |= {"compression_level": "none", "rpc_bind_addr": rpc, "rpc_public_addr": rpc, "rpc_secret": SECRET}
        settings |= {"s3_api.s3_region": "us-east-1", "s3_api.api_bind_addr": f"127.0.0.1:{self.port}"}
        (self.folder / "garage.toml").write_text("".join(f"{k} = {json.dumps(v)}\n" for k, v in settings.items()))
        self.env["GARAGE_CONFIG_FILE"] = "garage.toml"
        self._spawn("garage", "server")
        _retried(lambda: self._run("garage", "status"))
        node = self._run("garage", "node", "id", "--quiet").partition("@")[0]
        self._run("garage", "layout", "assign", "--zone", "here", "--capacity", "10G", node)
        self._run("garage", "layout", "apply", "--version", "1")
        self._run("garage", "key", "import", "--yes", KEY, SECRET)
        self._run("garage", "key", "allow", "--create-bucket", KEY)


class Ceph(Server):
    """One monitor, one OSD that keeps its data in memory, and the gateway."""

    PROGRAM = "ceph/usr/bin/radosgw"

    def start(self) -> None:
        root, cluster, osd = INSTALLED / "ceph", uuid.uuid4(), uuid.uuid4()
        libraries, monitor = next(root.glob("usr/lib/*-linux-gnu")), f"[v2:127.0.0.1:{self.other_ports[0]}]"
        search = (libraries, libraries / "ceph", root / "lib" / libraries.name, root / "usr/lib")
        self.env |= {"LD_LIBRARY_PATH": ":".join(map(str, search)), "CEPH_CONF": str(self.folder / "ceph.conf")}
        self.env["PYTHONPATH"] = str(root / "usr/lib/python3/dist-packages")
        self._configure({"fsid": cluster, "mon_host": monitor}, libraries)
        self._run("monmaptool", "--create", "--fsid", cluster, "--addv", "a", monitor, "monmap")
        self._run("ceph-mon", "--id", "a", "--mkfs", "--monmap", self.folder / "monmap")
        self._spawn("ceph-mon", "--id", "a", "-f")
        self._run("/usr/bin/python3", root / "usr/bin/ceph", "osd", "new", osd)
        self._run("ceph-osd", "--id", "0", "--mkfs", "--osd-uuid", osd)
        self._spawn("ceph-osd", "--id", "0", "-f")
        keys = (f"--access-key={KEY}", f"--secret={SECRET}")
        self._run("radosgw-admin", "user", "create", "--uid=tests", "--display-name=tests", *keys)
        self._spawn("radosgw", "-f")

    def _configure(self, settings: dict[str, object], libraries: Path) -> None:
        for role in ("mon", "osd", "rgw"):
            (self.folder / role).mkdir()
            settings[f"{role}_data"] = self.folder / role
        settings |= {f"auth_{role}_required": "none" for role in ("cluster", "service", "client")}
        settings |= {"run_dir": self.folder, "crash_dir": self.folder, "admin_socket": "", "ms_bind_msgr1": "false"}
        settings |= {"log_file": self.folder / "$name.log", "mon_cluster_log_file": self.folder / "cluster.log"}
        settings |= {"plugin_dir": libraries / "ceph", "erasure_code_dir": libraries / "ceph/erasure-code"}
        settings |= {"osd_class_dir": libraries / "rados-classes", "mon_data_avail_crit": 1}
        settings |= {"osd_objectstore": "memstore", "memstore_device_bytes": 4 << 30, "osd_crush_chooseleaf_type": 0}
        pools = {"size": 1, "pg_num": 2, "pgp_num": 2, "pg_autoscale_mode": "off"}
        settings |= {f"osd_pool_default_{name}": value for name, value in pools.items()}
        # Deleted objects must leave the memory soon.
        settings |= {"rgw_gc_obj_min_wait": 30, "rgw_gc_processor_period": 30, "rgw_thread_pool_size": 32}
        settings |= {"rgw_frontends": f"beast endpoint=127.0.0.1:{self.port}", "paxos_propose_interval": 0.1}
        lines = ["[global]", *(f"{name} = {value}" for name, value in settings.items())]
        lines += ["[osd]", "public_addr = 127.0.0.1", "cluster_addr = 127.0.0.1"]
        lines += ["[client]", "ms_mon_client_mode = crc", ""]
        (self.folder / "ceph.conf").write_text("\n".join(lines))


SERVERS = {"ceph": Ceph, "garage": Garage, "seaweedfs": SeaweedFs, "rclone": Rclone}


@contextmanager
def real_store(name: str, folder: Path) -> Iterator[tuple[Store, Server]]:
    """Start a server in a new directory. Yield it when it accepts writes, with a `Store` for it."""
    server = SERVERS[name](folder)
    if not server.program.exists():
        pytest.skip(f"{name} is not installed: tests/setup/stores.sh")
    folder.mkdir(parents=True)
    store = Store(server.port)
    store.gate.completes_moto = False
    try:
        server.start()
        url = _retried(store.new_bucket)
        _retried(lambda: store.write(f"{url}/ready", bytes(5000)))
        yield store, server
    finally:
        store.close()
        server.stop()


def _retried(attempt: Callable[[], str | None]) -> str | None:
    until = time.monotonic() + START_SECONDS
    while True:
        try:
            return attempt()
        except Exception:
            if time.monotonic() > until:
                raise
            time.sleep(0.3)
