"""Tests that the agent does not give one user's private files to other users of the machine."""

import os
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from node.objectstore.locations import VOLUME, directory_location
from node.objectstore.opening import open_bucket
from node.objectstore.values import ANYTHING
from tests.support.clusters import live_databases
from tests.support.clusters.agents import durable, running
from tests.support.disks.folders import write_folder
from tests.support.disks.trees import write
from tests.support.programs.checkpoints import COMPLETE

pytestmark = pytest.mark.system

OWNER, MEMBER = 54_321, 54_322  # two users, both in the agent's group


def got_by(user: int, folder: str, name: str) -> str:
    return sent_by(user, folder, f'{{"id":1,"do":"get","name":"{name}"}}\n')


def sent_by(user: int, folder: str, line: str) -> str:
    """Return the agent's response to a request by another user in its group."""
    program = (
        f"import os, socket; os.setgroups([]); os.setgid({os.getegid()}); os.setuid({user}); "
        f"sock = socket.socket(socket.AF_UNIX); sock.connect({folder + '/agent.sock'!r}); "
        f"sock.sendall({line!r}.encode()); print(sock.makefile('rb').readline().decode())"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True, timeout=60)
    return done.stdout


@pytest.mark.main
@pytest.mark.processes
@pytest.mark.skipif(os.geteuid() != 0, reason="only root can be several users")
def test_a_private_file_is_served_to_its_owner_and_to_no_other_group_member() -> None:
    with running() as fleet:
        here = fleet.nodes["a"]
        for name, mode in (("private", 0o600), ("shared", 0o640)):
            path = here.root / f"models/{name}.pth"
            path.parent.mkdir(exist_ok=True)
            path.write_bytes(name.encode() * 20_000)
            os.chmod(path, mode)
            os.chown(path, OWNER, -1)
            durable(fleet, "a", f"model/models/{name}.pth")
        os.chmod(here.folder.parent, 0o755)
        folder = str(here.folder)
        assert '"answer"' in got_by(OWNER, folder, "model/models/private.pth")
        assert '"answer"' in got_by(MEMBER, folder, "model/models/shared.pth")
        refusal = "is, or has, a private file of another user here"
        assert refusal in got_by(MEMBER, folder, "model/models/private.pth")
        (here.root / "models/agents.pth").touch(0o600)
        (here.root / "models/agents.pth").write_bytes(b"of the user whose account runs the agent")
        fleet.spore("a", "wait", "model/models/agents.pth", "--copies", "1")
        assert refusal in got_by(MEMBER, folder, "model/models/agents.pth")
        (here.root / "models/closed").mkdir(0o700)
        for name, mode in (("closed/inside", 0o644), ("of-another-group", 0o640)):
            path = here.root / f"models/{name}.pth"
            path.write_bytes(name.encode())
            os.chmod(path, mode)
            os.chown(path, -1, OWNER)
            fleet.spore("a", "wait", f"model/models/{name}.pth", "--copies", "1")
            assert refusal in got_by(MEMBER, folder, f"model/models/{name}.pth")
        (here.folder / "sent.pth").touch(0o600)
        (here.folder / "sent.pth").write_bytes(b"sent" * 50_000)
        fleet.spore("a", "put", str(here.folder / "sent.pth"), "--kind", "model")
        assert refusal in got_by(MEMBER, folder, "model/sent.pth")
        put = '{"id":1,"do":"put","kind":"model","name":"own.pth","size":3,"mode":384}\nown'
        assert '"answer"' in sent_by(OWNER, folder, put)
        durable(fleet, "a", "model/own.pth")
        holder = str(fleet.nodes["b"].folder)
        fleet.spore("b", "wait", "model/own.pth", "--copies", "1")
        for agent in (folder, holder):
            assert '"answer"' in got_by(OWNER, agent, "model/own.pth")
            assert refusal in got_by(MEMBER, agent, "model/own.pth")
        assert refusal in got_by(MEMBER, holder, "model/models/private.pth")
        assert refusal in got_by(MEMBER, holder, "model/models/closed/inside.pth")
        assert '"answer"' in got_by(MEMBER, holder, "model/models/shared.pth")
        run = write_folder(here.root / "checkpoints/run", COMPLETE["Hugging Face Trainer"][1])
        os.chmod(run / "trainer_state.json", 0o600)
        os.chown(run / "trainer_state.json", OWNER, -1)
        durable(fleet, "a", "checkpoint/checkpoints/run")
        for name in ("run", "run/trainer_state.json"):
            assert refusal in got_by(MEMBER, folder, f"checkpoint/checkpoints/{name}")
        fleet.spore("b", "wait", "checkpoint/checkpoints/run", "--copies", "1")
        assert refusal in got_by(MEMBER, holder, "checkpoint/checkpoints/run/trainer_state.json")
        others = next(path for path in COMPLETE["Hugging Face Trainer"][1] if path != "trainer_state.json")
        assert '"answer"' in got_by(MEMBER, folder, f"checkpoint/checkpoints/run/{others}")
        linked = here.folder / "linked"
        write_folder(linked, {"config.json": b"{}"}).joinpath("model.bin").symlink_to("../../models/private.pth")
        os.lchown(linked / "model.bin", OWNER, -1)
        linked.rename(here.root / "checkpoints/step-1")
        durable(fleet, "a", "checkpoint/checkpoints/step-1")
        assert '"answer"' in got_by(OWNER, folder, "checkpoint/checkpoints/step-1/model.bin")
        for name in ("step-1", "step-1/model.bin"):
            assert refusal in got_by(MEMBER, folder, f"checkpoint/checkpoints/{name}")


@pytest.mark.processes
@pytest.mark.skipif(os.geteuid() != 0, reason="only root can be several users")
def test_a_private_live_database_is_refused_on_its_node_and_on_a_holder() -> None:
    with running(sections=live_databases.KINDS) as fleet:
        os.chmod(fleet.folder, 0o755)
        path = fleet.nodes["a"].root / "games/private.db"
        path.parent.mkdir(exist_ok=True)
        path.touch(0o600)
        with closing(sqlite3.connect(path)) as database:
            database.executescript(f"{live_databases.CREATE}; {live_databases.FILL}; {live_databases.PLAY}")
            name = "game/a/games/private.db"
            live_databases.acknowledged(fleet, name)
            for node in "ab":
                fleet.spore(node, "wait", name, "--copies", "1")
                assert "a private file of another user" in got_by(MEMBER, str(fleet.nodes[node].folder), name)


@pytest.mark.parametrize(("store_mode", "object_mode"), [(0o755, 0o600), (0o775, 0o640)])
def test_only_those_who_may_write_to_a_directory_read_its_objects(
    tmp_path: Path, store_mode: int, object_mode: int
) -> None:
    write(tmp_path / VOLUME, b"1")
    (tmp_path / ".spore").chmod(store_mode)
    open_bucket(directory_location(tmp_path)).put("a", b"private", ANYTHING)
    assert (tmp_path / "a").stat().st_mode & 0o644 == object_mode
