"""Real agents store a save beyond the offsets of 32 bits, and shares with more files than are stored unpacked."""

import io
import json
import tarfile

import pytest
from blake3 import blake3

from node.base.ipc.client import Client
from node.base.ipc.errors import CommandError
from node.capture.watch.shares.writing import UNPACKED_MAX
from node.commands.restore import SnapshotChoice, restore
from node.commands.workflows.get.download import fetch
from protocol.retention.watch_retention import KEEP_LAST_MAX
from tests.support.clusters.agents import running
from tests.support.clusters.rented import Machine, token_of
from tests.support.clusters.shares import HOSTS, job, saves
from tests.support.disks.trees import write

pytestmark = pytest.mark.system

BLOCK_BYTES = 1 << 20
DENSE_BLOCKS = (4 << 30) // BLOCK_BYTES + 40


def block(number):
    """Return incompressible bytes that no other block has."""
    return blake3(b"%d" % number).digest(BLOCK_BYTES)


@pytest.mark.slow
def test_a_dense_file_above_4_gib_survives_its_machine(tmp_path):
    """This needs 13 GiB of disk space."""
    with running({"home": {}}) as fleet:
        with Machine(tmp_path / "disk").join(token_of(fleet), "gpu") as machine:
            with (tmp_path / "disk/unfinished").open("wb") as file:
                file.writelines(map(block, range(DENSE_BLOCKS)))
            machine.outputs.mkdir(parents=True, exist_ok=True)
            assert machine.run("run7", ["mv", file.name, machine.outputs / "state.chk"]) == 0, machine.said()
            machine.destroy()
        restore(fleet.nodes["home"].folder, "run7", tmp_path / "back", SnapshotChoice())
    with (tmp_path / "back/state.chk").open("rb") as file:
        wrong = [number for number in range(DENSE_BLOCKS) if file.read(BLOCK_BYTES) != block(number)]
        assert (wrong, file.read(1)) == ([], b"")


def archive_of(files):
    content = io.BytesIO()
    with tarfile.open(fileobj=content, mode="w") as archive:
        for path, data in files.items():
            header = tarfile.TarInfo(path)
            header.size = len(data)
            archive.addfile(header, io.BytesIO(data))
    return content.getvalue()


def test_shares_of_hundreds_of_files_are_returned_whole_from_a_directory_and_from_an_archive(tmp_path):
    shares = [
        {f"host-{host}/{number}.bin": b"%d %d," % (host, number) * (number + 1) for number in range(UNPACKED_MAX + 9)}
        for host in range(2)
    ]
    folder = tmp_path / "step-1"
    for path, content in shares[0].items():
        write(folder / path, content)
    run = "checkpoint/checkpoints/run"
    with running({node: {} for node in (*HOSTS, "c")}, min_copies=1) as fleet:
        terms = {"path": str(folder), "inode": folder.stat().st_ino, "job": job(0), "save": "1"}
        terms |= {"name": f"{run}/step-1", "files": list(shares[0])}
        with pytest.raises(CommandError), Client(fleet.nodes["a"].folder) as client:
            client.ask("share", keep_last=KEEP_LAST_MAX + 1, **terms)
        fleet.ask("a", "share", keep_last=KEEP_LAST_MAX, **terms)
        archive = archive_of(shares[1])
        terms = {"kind": "checkpoint", "name": "checkpoints/run/step-1", "size": len(archive), "folder": True}
        with Client(fleet.nodes["b"].folder) as client:
            client.request("put", terms | {"share": json.dumps({"job": job(1), "save": "1"})})
            client.sock.sendall(archive)
            saves(fleet, "c", run, ("step-1", True))
        fetch({"name": f"{run}/step-1"}, str(tmp_path / "back"), fleet.nodes["c"].folder)
    back = tmp_path / "back"
    assert {str(path.relative_to(back)): path.read_bytes() for path in back.rglob("*.bin")} == shares[0] | shares[1]
