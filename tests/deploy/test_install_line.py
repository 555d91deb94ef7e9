"""The line of `spore invite` installs spore from the issuer, or installs nothing."""

import base64
import hashlib
import json
import os
import re
import shutil
import time
from collections.abc import Iterator
from http.client import HTTPConnection
from pathlib import Path

import pytest

from node.cli.demo.local_fleet import LocalFleet
from tests.support.clusters.agents import logged, running, tool
from tests.support.clusters.bare_machines import BareMachine, add_bundle, bare_machine
from tests.support.servers.sshd import closed_port

pytestmark = pytest.mark.processes
GUEST = ("--guest", "--write", "run7/*")


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalFleet]:
    with running({"a": {}}) as fleet:
        yield fleet


@pytest.fixture
def bundle(cluster: LocalFleet) -> Iterator[Path]:
    path = add_bundle(cluster.nodes["a"].folder)
    yield path
    shutil.rmtree(path.parent)


@pytest.fixture
def machine(tmp_path: Path) -> Iterator[BareMachine]:
    with bare_machine(tmp_path) as made:
        yield made


def invite(cluster: LocalFleet, *options: str) -> dict[str, str]:
    return json.loads(cluster.spore("a", "invite", "--json", *options).stdout)


def assert_refused(machine: BareMachine, line: str, why: str) -> None:
    done = machine.paste(f"{line} run --name run7 --dir outputs -- touch ran")
    assert done.returncode == 1
    assert why in done.stderr
    assert machine.files() == []


@pytest.mark.main
def test_the_line_installs_joins_and_runs_and_a_second_time_needs_no_token(
    cluster: LocalFleet, bundle: Path, machine: BareMachine
) -> None:
    invited = cluster.spore("a", "invite", *GUEST)
    printed = invited.stdout.strip()
    assert f"SPORE_INVITE={base64.b64encode(printed.encode()).decode()}" in invited.stderr.splitlines()
    line = f"{printed} run --name run7 --dir outputs -- sh -c 'env >outputs/env'"
    first = machine.paste(line, work="the user's", name="too")
    assert first.returncode == 0, first.stderr
    variables = dict(each.split("=", 1) for each in (machine.home / "outputs/env").read_text().splitlines())
    assert (variables["work"], variables["name"], variables["PATH"]) == ("the user's", "too", machine.env["PATH"])
    assert not [name for name in variables if name == "SPORE_TOKEN" or re.match("_.", name)]

    bundle.unlink()  # and the token is used up
    second = machine.paste(line)
    assert (second.returncode, "run7 has finished" in second.stderr) == (0, True), second.stderr
    assert (machine.home / ".profile").read_text().count("for spore") == 1
    assert len(os.listdir(machine.home / ".local/share/spore/releases")) == 1
    assert "run7" in machine.paste(". ./.profile && spore runs").stdout


@pytest.mark.slow
def test_with_wget_and_no_command_the_line_starts_a_named_node(
    cluster: LocalFleet, bundle: Path, tmp_path: Path
) -> None:
    line = invite(cluster, "--ephemeral", "--node", "gpu-4")["install_command"]
    with bare_machine(tmp_path, "wget") as machine:
        done = machine.paste(line)
        assert done.returncode == 0, done.stderr
        assert "gpu-4" in [peer["node"] for peer in cluster.ask("a", "peers")]


def test_the_users_own_spore_stays(cluster: LocalFleet, bundle: Path, machine: BareMachine) -> None:
    own = machine.home / ".local/bin/spore"
    own.parent.mkdir(parents=True)
    own.write_text("the user's")
    assert machine.paste(f"{invite(cluster, *GUEST)['install_command']} --version").returncode == 0
    assert own.read_text() == "the user's"


def test_the_line_deletes_what_a_killed_installer_has_left(
    cluster: LocalFleet, bundle: Path, machine: BareMachine
) -> None:
    line, releases = invite(cluster, *GUEST)["install_command"], machine.home / ".local/share/spore/releases"
    machine.replace_program("tar", "kill -9 $PPID")
    assert machine.paste(f"{line} --version").returncode != 0
    assert list(releases.glob(".new-*/archive"))
    live = {f".new-{os.uname().nodename}.{os.getpid()}.abcdef", ".new-elsewhere.99999999.abcdef"}
    for name in (*live, ".new-old"):
        (releases / name).mkdir()
    os.utime(releases / ".new-old", (0, 0))
    (machine.programs / "find").symlink_to(tool("find"))
    machine.replace_program("tar", f'exec {tool("tar")} "$@"')
    assert machine.paste(f"{line} --version").returncode == 0
    assert {path.name for path in releases.glob(".new-*")} == live


@pytest.mark.main
def test_a_changed_byte_installs_nothing(cluster: LocalFleet, bundle: Path, machine: BareMachine) -> None:
    line = invite(cluster, *GUEST)["install_command"]
    content = bytearray(bundle.read_bytes())
    content[4] ^= 1  # in gzip's timestamp, so that the archive still unpacks
    bundle.write_bytes(content)
    assert_refused(machine, line, "does not match its digest")

    (script,) = set(bundle.parent.iterdir()) - {bundle}
    script.write_bytes(b"touch changed; " + script.read_bytes())
    assert_refused(machine, line, "no intact installer")


@pytest.mark.slow(cases=["wget", "busybox"])
@pytest.mark.parametrize("downloader", ["curl", "wget", "busybox"])
def test_the_line_names_the_cause_of_a_failed_download(
    cluster: LocalFleet, bundle: Path, tmp_path: Path, downloader: str
) -> None:
    line = invite(cluster, *GUEST)["install_command"]
    with bare_machine(tmp_path, downloader) as machine:
        down = machine.paste(line.replace(f"127.0.0.1:{cluster.nodes['a'].port}", closed_port()))
        assert (down.returncode, "is down" in down.stderr, "TOKEN" in down.stderr) == (1, True, False), down.stderr
        (refusal,) = machine.paste(line.replace("SPORE_TOKEN=", "SPORE_TOKEN=x")).stderr.splitlines()
        assert "its token is unknown" in refusal
        bundle.write_bytes(b"downloaded, and damaged")
        assert_refused(machine, line, "does not match its digest")
        bundle.unlink()
        assert_refused(machine, line, "no longer has the files")
        (machine.programs / downloader.replace("busybox", "wget")).unlink()
        assert machine.paste(line).stderr == "spore: install curl or wget first\n"


def test_a_missing_revoked_or_expired_token_installs_nothing(
    cluster: LocalFleet, bundle: Path, machine: BareMachine
) -> None:
    brief, revoked = invite(cluster, *GUEST, "--ttl", "1"), invite(cluster, *GUEST)
    assert_refused(machine, revoked["install_command"].replace(f"SPORE_TOKEN={revoked['token']}", ""), "SPORE_TOKEN")
    logged(cluster, "a", "its token is unknown")
    cluster.ask("a", "revoke_token", token=revoked["id"])
    assert_refused(machine, revoked["install_command"], "SPORE_TOKEN")
    logged(cluster, "a", "its token is revoked")
    cluster.until(lambda: time.time() > float(brief["expires_at"]), "the token has expired")
    assert_refused(machine, brief["install_command"], "SPORE_TOKEN")
    logged(cluster, "a", "its token is expired")


@pytest.mark.parametrize(
    ("program", "script", "why"),
    [
        ("uname", '[ "$1" = -s ] && echo Linux || echo riscv64', "no bundle for Linux riscv64"),
        ("uname", '[ "$1" = -s ] && echo Darwin || exec {real} "$1"', "needs Linux"),
        ("getconf", "echo glibc 2.27", "has glibc 2.27, and the bundle needs glibc 2.28"),
        ("getconf", "exit 1", "has no glibc"),
    ],
)
def test_a_wrong_platform_installs_nothing(
    cluster: LocalFleet, bundle: Path, machine: BareMachine, program: str, script: str, why: str
) -> None:
    machine.replace_program(program, script.format(real=tool(program)))
    assert_refused(machine, invite(cluster, *GUEST)["install_command"], why)


def test_an_earlier_line_keeps_its_bundle_and_accepts_another_token(
    cluster: LocalFleet, bundle: Path, machine: BareMachine
) -> None:
    earlier = invite(cluster, *GUEST)
    os.utime(bundle, (0, 0))
    add_bundle(cluster.nodes["a"].folder, build="abcdefabcd")
    later = invite(cluster, *GUEST, "--uses", "2")
    for line, build in (
        (earlier["install_command"].replace(earlier["token"], later["token"]), "0123456789"),
        (later["install_command"], "abcdefabcd"),
    ):
        assert machine.paste(f"{line} --version").returncode == 0
        assert os.readlink(machine.home / ".local/share/spore/current").endswith(build)


def test_plain_http_reaches_only_the_bundles(cluster: LocalFleet, bundle: Path) -> None:
    key = hashlib.sha256(invite(cluster, *GUEST)["token"].encode()).hexdigest()
    (bundle.parent / "notes.txt").write_text("private")
    expected = {bundle.name: 200, "notes.txt": 404, "..%2Fdistributed_hosts.yaml": 404, "../../ca": 403}
    for name, status in expected.items():
        connection = HTTPConnection("127.0.0.1", cluster.nodes["a"].port)
        try:
            connection.request("GET", f"/v1/install/{key}/{name}")
            with connection.getresponse() as response:
                assert response.status == status, name
        finally:
            connection.close()
