"""The dashboard's access control and listening socket, and `spore ui`."""

import asyncio
import gzip
import json
import os
import re
import shutil
import socket
import subprocess
import sys
import time
import zipfile
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import psutil
import pytest

from node.agent.dashboard.launcher import DashboardLauncher
from node.agent.dashboard.server import CONNECTIONS_MAX
from node.cli.cmd import ui
from node.cli.demo.local_fleet import LocalFleet
from protocol.effects import Report
from tests.support.clusters.agents import GENEROUS_SECONDS, durable, process_id, running, written
from tests.support.components import api_world
from tests.support.components.command_line import spore
from tests.support.components.dashboards import Visitor
from tests.support.components.fake_api import FakeApi
from tests.support.paths import ROOT

FILES = sorted(path.name for path in (ROOT / "node/agent/dashboard/files").iterdir())
API = (
    ("GET", "/api/stream"),
    ("GET", "/api/nodes"),
    ("GET", "/api/players"),
    ("POST", "/api/check"),
    ("POST", "/api/ask"),
)
DRAIN = b'{"do": "drain", "deadline_seconds": 0.1}'

pytestmark = pytest.mark.processes


@pytest.fixture(scope="module", name="fleet")
def fleet_fixture() -> Iterator[LocalFleet]:
    with running({"a": {}}) as fleet:
        yield fleet


@pytest.fixture(name="visitor")
def visitor_fixture(fleet: LocalFleet) -> Visitor:
    return Visitor(fleet.ask("a", "page")["url"])


def listening(fleet: LocalFleet) -> set[tuple[str, int]]:
    sockets = psutil.Process(process_id(fleet, "a")).net_connections()
    return {
        tuple(each.laddr) for each in sockets if each.status == "LISTEN" and each.laddr.port != fleet.nodes["a"].port
    }


@pytest.mark.main
def test_the_dashboard_listens_only_on_request_on_loopback_and_until_closed(fleet: LocalFleet) -> None:
    fleet.ask("a", "page", close=True)
    assert listening(fleet) == set()
    visitor = Visitor(fleet.ask("a", "page")["url"])
    assert listening(fleet) == {("127.0.0.1", visitor.port)}
    with visitor.stream() as stream:
        stream.until("status")
        assert spore("ui", "--close", "--dir", fleet.nodes["a"].folder).stdout.endswith(": 1\n")
    assert listening(fleet) == set()
    assert not (fleet.nodes["a"].folder / "page.json").exists()
    fleet.ask("a", "page")
    assert visitor.http("GET", "/api/nodes")[0] == 401


def test_an_agent_imports_only_the_dashboard_launcher() -> None:
    script = "import sys, node.agent.daemon; print(*sorted(name for name in sys.modules if '.dashboard.' in name))"
    assert (
        subprocess.check_output([sys.executable, "-c", script], text=True, cwd=ROOT)
        == "node.agent.dashboard.launcher\n"
    )


@pytest.mark.main
def test_another_local_user_gets_no_data_and_cannot_read_the_tokens(fleet: LocalFleet, visitor: Visitor) -> None:
    stranger = Visitor(f"http://127.0.0.1:{visitor.port}/#token={'0' * 32}")
    for method, path in API:
        assert stranger.http(method, path, DRAIN)[0] == stranger.http(method, path, DRAIN, Authorization="")[0] == 401
    for path in ("/../page.json", "/%2e%2e/tokens.py", "/..", "//api/nodes", "/x/../api/nodes"):
        assert stranger.http("GET", path)[0] in (401, 404)
    assert stranger.http("GET", "/%61pi/nodes")[0] in (401, 404)
    assert (fleet.nodes["a"].folder / "page.json").stat().st_mode & 0o077 == 0
    assert not fleet.ask("a", "status")["draining"]
    assert visitor.token not in fleet.nodes["a"].log.read_text()


@pytest.mark.main
@pytest.mark.parametrize(
    "headers",
    [
        {"Host": "rebound.example"},
        {"Host": "localhost.example:80"},
        {"Host": "127.0.0.1@x.example"},
        {"Origin": "https://site.example"},
        {"Origin": "http://127.0.0.1:1"},
        {"Origin": "null"},
    ],
    ids=str,
)
def test_another_origin_or_host_is_rejected_even_with_a_credential(visitor: Visitor, headers: dict[str, str]) -> None:
    for method, path in (*API, ("GET", "/"), ("OPTIONS", "/api/ask")):
        with visitor.response(method, path, DRAIN, **headers) as response:
            assert response.status == 403


def test_a_tunnel_can_use_any_port(visitor: Visitor) -> None:
    assert visitor.http("GET", "/api/nodes", Host="localhost:8080", Origin="http://localhost:8080")[0] == 200


def test_a_disallowed_invalid_or_oversized_request_is_rejected(visitor: Visitor) -> None:
    assert "does not offer token" in visitor.ask(do="token", ttl_seconds=60)["error"]
    assert "between 0 and 1000" in visitor.ask(do="browse", limit=10**6)["error"]
    assert "too long" in visitor.ask(do="browse", glob="*a" * 20)["error"]
    assert visitor.http("POST", "/api/ask", b" " * 70_000)[0] == 413


def test_idle_connections_use_a_bounded_number_of_descriptors(fleet: LocalFleet, visitor: Visitor) -> None:
    def is_closed(sock: socket.socket) -> bool:
        with suppress(BlockingIOError), suppress(ConnectionError):
            sock.recv(1, socket.MSG_DONTWAIT)
            return True
        return False

    with ExitStack() as stack:
        address = ("127.0.0.1", visitor.port)
        socks = [stack.enter_context(socket.create_connection(address)) for _ in range(CONNECTIONS_MAX + 30)]
        fleet.until(lambda: all(map(is_closed, socks[CONNECTIONS_MAX:])), "the last are turned away", GENEROUS_SECONDS)
        assert not is_closed(socks[0])  # so the other one was not closed by the idle timeout
    fleet.ask("a", "page", close=True)


def test_the_document_is_one_small_response_and_loads_nothing_external(visitor: Visitor) -> None:
    with visitor.response("GET", "/", Accept_Encoding="gzip") as response:
        packed, policy = response.read(), response.headers["Content-Security-Policy"]
    assert re.match(r"default-src 'none'; script-src 'sha256-[^ ]+'; style-src 'sha256-[^ ]+'; img-src data:;", policy)
    html = gzip.decompress(packed).decode()
    assert re.findall(r' (?:src|href)="(.*?)"', html) == ["data:,"]
    assert [name for name in FILES if (ROOT / "node/agent/dashboard/files" / name).read_text()[-40:] not in html] == []
    assert len(packed) < 30_000  # the other half of 60 KB is for headers and the first data


def test_the_files_are_in_the_wheel(tmp_path: Path) -> None:
    for name in ("pyproject.toml", "README.md", "LICENSE", "node/__init__.py"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        shutil.copy(ROOT / name, tmp_path / name)
    shutil.copytree(ROOT / "node/agent/dashboard", tmp_path / "node/agent/dashboard")
    script = "from setuptools.build_meta import build_wheel; build_wheel('dist')"
    subprocess.run([sys.executable, "-c", script], cwd=tmp_path, check=True, capture_output=True)
    with zipfile.ZipFile(next((tmp_path / "dist").glob("*.whl"))) as wheel:
        assert {f"node/agent/dashboard/files/{name}" for name in FILES} <= set(wheel.namelist())


def test_artifact_pages_list_files_and_directories_once_in_order(fleet: LocalFleet, tmp_path: Path) -> None:
    (tmp_path / "folder").mkdir()
    for path in ("folder/weights", "file"):
        (tmp_path / path).write_text(path)
    names = [f"checkpoint/step-{number}" for number in range(7)] + ["model/a", "npz/z"]
    for at, (kind, _, name) in enumerate(each.partition("/") for each in names):
        source = tmp_path / ("folder" if at in (0, 2, 3, 4, 6) else "file")
        done = spore("put", source, "--kind", kind, "--name", name, "--dir", fleet.nodes["a"].folder)
        assert done.exit_code == 0, done.output
    for glob, limit in ((None, 1), (None, 2), ("*", 4), ("*step*", 2), ("checkpoint/*", 100)):
        found: list[str] = []
        while page := fleet.ask("a", "browse", glob=glob, after=found[-1] if found else "", limit=limit):
            assert len(page) <= limit
            found += [row["name"] for row in page]
        assert found == (names if glob in (None, "*") else names[:7])


def test_the_verdict_matches_spore_safe_even_for_a_last_copy() -> None:
    with running() as fleet, Visitor(fleet.ask("a", "page")["url"]).stream() as stream:
        written(fleet, "b", "models/best.pth", b"weights")
        assert stream.until("ages", lambda ages: ages["newest"] and len(ages["newest"]["others"]) == 2)
        fleet.until((fleet.nodes["a"].root / "models/best.pth").exists, "a has it", GENEROUS_SECONDS)
        stream.until("verdict", lambda verdict: verdict["state"] == "yes")
        fleet.kill("b")
        fleet.kill("c")
        verdict = stream.until("verdict", lambda verdict: verdict["state"] == "no")
        lost = (verdict["lost"], fleet.ask("a", "safe", deadline_seconds=30)["lost"])
        shown, answered = ([{**row, "why": ""} for row in rows] for rows in lost)  # it names whoever was asked so far
        assert shown == answered != []
        assert fleet.ask("a", "status")["at_risk"]["artifacts"] == 0  # the status alone would suggest yes


def test_an_open_log_file_is_checked_only_on_request() -> None:
    with running(sections={"kinds": {"log": {"paths": ["logs/**"]}}}) as fleet:
        visitor, path = Visitor(fleet.ask("a", "page")["url"]), fleet.nodes["a"].root / "logs/train.log"
        path.parent.mkdir()
        with path.open("w", buffering=1) as log:
            log.write("step 1\n")
            durable(fleet, "a", "log/logs/train.log")
            fleet.until(lambda: fleet.ask("a", "status")["watcher"]["open"], "it is seen open", GENEROUS_SECONDS)
            with visitor.stream() as stream:
                for _ in range(2):
                    stream.until("ages")  # sent every three seconds; a check would have run before the first
                    assert stream.last["verdict"]["checked_at"] is None
                asked = time.time()
                assert json.loads(visitor.http("POST", "/api/check")[1]) == {"safe": True}
                assert stream.until("verdict", lambda verdict: verdict["checked_at"])["checked_at"] >= asked


# --- in-process launchers ---


def test_a_group_member_has_the_same_permissions_as_on_the_socket(tmp_path: Path) -> None:
    async def story(world: api_world.World) -> None:
        await (await world.talk()).ask(id=1, do="page")
        assert world.api.calls == [("page", (False, 1234))]
        entrance = DashboardLauncher(world.api, tmp_path, "a", print)
        member, owner = [Visitor((await entrance.ask(False, user))["url"]) for user in (1234, 0)]
        assert "only the agent's user and root" in (await asyncio.to_thread(member.ask, do="drain"))["error"]
        assert "answer" in await asyncio.to_thread(member.ask, do="pin", name="model/a")
        assert "answer" in await asyncio.to_thread(owner.ask, do="drain")
        ordered = [command for command, _ in world.api.calls if command not in ("events", "status", "peers")]
        assert ordered == ["page", "pin", "drain"]
        await entrance.stop()

    api_world.run(tmp_path, story, user_of=lambda _: 1234)


def test_agents_with_one_name_get_different_ports_and_a_taken_port_revokes_tokens(tmp_path: Path) -> None:
    async def story() -> None:
        reports: list[Report] = []
        api: Any = FakeApi()
        (tmp_path / "other").mkdir()
        one, two = (
            DashboardLauncher(api, each, str(tmp_path), reports.append) for each in (tmp_path, tmp_path / "other")
        )
        first, second = [await entrance.ask(False, 0) for entrance in (one, two)]
        assert first["port"] != second["port"]
        mixed = Visitor(first["url"].replace(str(first["port"]), str(second["port"]), 1))
        assert (await asyncio.to_thread(mixed.http, "GET", "/api/nodes"))[0] == 401
        await one.stop()
        await two.stop()
        with socket.create_server(("127.0.0.1", first["port"])):
            await one.resume()
        assert [report.event for report in reports] == ["page_closed"]
        assert not (tmp_path / "page.json").exists()

    asyncio.run(story())


# --- the command ---


def test_over_ssh_the_command_prints_a_tunnel(fleet: LocalFleet, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SSH_CONNECTION", "192.0.2.1 50000 192.0.2.7 2222")
    monkeypatch.setenv("SUDO_USER", "ada")
    monkeypatch.setenv("DISPLAY", "localhost:10.0")
    said = spore("ui", "--dir", fleet.nodes["a"].folder).stdout
    visitor = Visitor(next(word for word in said.split() if word.startswith("http")))
    assert f"ssh -N -L {visitor.port}:127.0.0.1:{visitor.port} -p 2222 ada@192.0.2.7\n" in said
    assert "for 7 days" in said
    assert json.loads(visitor.http("GET", "/api/nodes")[1])["count"] == 1


def test_the_token_never_appears_on_a_command_line(
    fleet: LocalFleet, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    opened = []

    def open_it(address: str) -> bool:
        path = Path(address.removeprefix("file://"))
        opened.append((address, path.read_text(), path.stat().st_mode & 0o777))
        return True

    monkeypatch.setattr(os, "environ", {"HOME": str(tmp_path), "DISPLAY": ":0"})
    monkeypatch.setattr("webbrowser.open", open_it)
    monkeypatch.setattr(ui, "BROWSER_SECONDS", 0)
    said = spore("ui", "--dir", fleet.nodes["a"].folder).stdout
    url = next(word for word in said.split() if word.startswith("http"))
    ((address, content, mode),) = opened
    assert ("token" not in address.rpartition("/")[2], url in content, mode) == (True, True, 0o600)
    assert list(tmp_path.iterdir()) == []
    assert "ssh" not in said
