"""Tests how the role chooses the agent's account and transfers its files, with a private /etc/passwd and /etc/group."""

import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.paths import ROOT

pytestmark = pytest.mark.root
SCRIPT = ROOT / "deploy/ansible/roles/spore_agent/files/account.py"
SERVICE, TRAINER, OTHER = 900, 1000, 1001
WITH_ACCOUNTS = 'mount --bind passwd /etc/passwd; mount --bind group /etc/group; exec "$@"'


@pytest.fixture
def top() -> Iterator[Path]:
    with tempfile.TemporaryDirectory() as name:  # other users cannot enter pytest's directories
        top = Path(name)
        top.chmod(0o755)
        (top / "group").write_text(f"root:x:0:\nusers:x:100:\nspore:x:{SERVICE}:\n")
        (top / "passwd").write_text(
            f"root:x:0:0::/:/bin/sh\nspore:x:{SERVICE}:{SERVICE}::{top}/node:/usr/sbin/nologin\n"
            f"trainer:x:{TRAINER}:100::{top}/home:/bin/sh\nother:x:{OTHER}:{SERVICE}::{top}/node:/usr/sbin/nologin\n"
        )
        yield top


def account(top: Path, stage: str, **stated: object) -> str:
    request = {
        "user": "",
        "group": "",
        "groups": [],
        "login": "trainer",
        "dir": f"{top}/node",
        "root": "",
        "opened": [],
    }
    command = [
        "unshare",
        "-m",
        "sh",
        "-ec",
        WITH_ACCOUNTS,
        "sh",
        sys.executable,
        SCRIPT,
        stage,
        json.dumps(request | stated),
    ]
    done = subprocess.run(command, cwd=top, capture_output=True, text=True, check=False)
    assert "Traceback" not in done.stderr
    assert bool(done.returncode) == bool(done.stderr)
    return done.stdout + done.stderr


def chosen(top: Path, **stated: object) -> tuple[object, ...]:
    resolved = json.loads(account(top, "resolve", **stated))
    return tuple(resolved[field] for field in ("user", "group", "shared", "switches"))


def create(top: Path, owner: int, *names: str) -> None:
    for name in names:
        if name.endswith("/"):
            (top / name).mkdir(0o750)
        else:
            (top / name).touch(0o600)
        os.chown(top / name, owner, SERVICE)


def owners(top: Path, *names: str) -> set[int]:
    return {(top / name).lstat().st_uid for name in names}


@pytest.mark.main
def test_a_new_agent_is_private_to_the_login_and_an_installed_one_keeps_its_account(top: Path) -> None:
    assert chosen(top) == ("trainer", "users", False, False)
    assert chosen(top, group="users") == ("trainer", "users", True, False)
    assert chosen(top, user="missing") == ("missing", "spore", True, False)
    create(top, SERVICE, "node/", "node/identity/")
    assert chosen(top) == ("spore", "spore", True, False)
    assert chosen(top, user="trainer") == ("trainer", "users", False, True)


def test_existing_directories_must_suit_the_account_as_they_are(top: Path) -> None:
    create(top, OTHER, "theirs/")
    create(top, TRAINER, "mine/")
    assert account(top, "check", root=f"{top}/mine") == ""
    assert "cannot write to the root" in account(top, "check", root=f"{top}/theirs")
    assert "does not change it" in account(top, "check", dir=f"{top}/mine")


def test_a_switch_transfers_only_the_agents_files(top: Path) -> None:
    agents = ("node/", "node/identity/", "node/identity/node.key", "data/", "data/games.db-shm")
    create(top, SERVICE, *agents, "outside")
    create(top, OTHER, "data/theirs")
    (top / "data/link").symlink_to("../outside")
    os.lchown(top / "data/link", SERVICE, SERVICE)
    assert "would move" in account(top, "check", user="trainer", root="~/data")
    account(top, "transfer", user="trainer", root=f"{top}/data")
    assert owners(top, *agents, "data/link") == {TRAINER}
    assert owners(top, "outside", "data/theirs") == {SERVICE, OTHER}
    assert chosen(top, login="other") == ("trainer", "users", False, False)


def test_a_person_keeps_their_own_files_in_a_switch(top: Path) -> None:
    create(top, OTHER, "node/", "node/identity/", "node/replica", "project/", "project/weights")
    os.link(top / "project/weights", top / "node/pinned")
    os.link(top / "node/replica", top / "node/published")
    assert "personal files" in account(top, "check", user="trainer", root=f"{top}/project")
    account(top, "transfer", user="trainer", opened=[f"{top}/project"])
    assert owners(top, "project", "project/weights") == {OTHER}
    assert owners(top, "node/replica") == {TRAINER}
