"""The socket's example runs, and real responses and `--json` output have the types that the reference shows."""

import ast
import json
import re
import socket
import sys
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest

from node.agent.api.connection import CONTENT_BYTES_MAX, REQUESTS_MAX, UNREAD_BYTES_MAX
from node.agent.api.server import CONNECTIONS_MAX
from node.base.ipc.address import INLINE_BYTES_MAX
from node.cli.demo.local_fleet import LocalFleet
from tests.docs.pages import read, rows
from tests.support.clusters.agents import running
from tests.tools.reference.json_output import outputs
from tests.tools.reference.json_types import SCALARS, alternatives, object_type, short_name
from tests.tools.reference.socket_commands import response_type

LOCAL_SOCKET = read("reference/socket-api.md")
PYTHON_TYPES = {"text": [str], "integer": [int], "number": [int, float], "flag": [bool], "null": [type(None)]}
# Commands whose output is not simply a response, each with the key of its variant on the JSON page.
COMMAND_LINES = [
    ("config get hosts.a.issuer", "`get`"),
    ("config diff", "`diff`"),
    ("check", ""),
    ("doctor", ""),
    ("du", ""),
    ("invite", ""),
    ("token list", "`list`"),
    ("status --cluster", ""),
    ("get model/best.pth -o {tmp}/fetched.pth", ""),
    ("rm model/best.pth --dry-run", "`--dry-run`"),
    ("watch {tmp}/outputs --wait", "`PATH`"),
    ("restore outputs {tmp}/restored", ""),
    ("restore outputs --list", "`--list`"),
    ("mirror {tmp}/outputs b:copy --once", "`--once`, `--dry-run`"),
    ("mirrors", ""),
    ("simulate convergence --nodes 3 --seconds 5", ""),
]


def test_the_limits_of_the_local_socket_are_documented() -> None:
    documented = dict(rows(LOCAL_SOCKET, "resource", "limit"))
    assert documented["concurrent clients"].startswith(f"{CONNECTIONS_MAX};")
    assert documented["requests in flight per connection"] == f"{REQUESTS_MAX:,}"
    contents = f"{CONTENT_BYTES_MAX >> 20} MiB of puts up to {INLINE_BYTES_MAX >> 10} KiB;"
    assert documented["content in flight per connection"].startswith(contents)
    assert documented["unread responses"] == f"{UNREAD_BYTES_MAX >> 20} MiB"


@pytest.mark.main
@pytest.mark.system
def test_the_example_runs_and_json_has_the_documented_types(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    example, printed = re.findall(r"```(?:python|json)\n(.*?)```", LOCAL_SOCKET, re.DOTALL)
    monkeypatch.chdir(tmp_path)
    Path("best.pth").write_bytes(b"weights")
    Path("outputs").mkdir()
    Path("outputs/notes.txt").write_text("notes")
    with running() as fleet:
        with monkeypatch.context() as user, TemporaryDirectory() as home:  # a socket's path must be short
            Path(home, ".spore").symlink_to(fleet.nodes["a"].folder)
            user.setenv("HOME", home)
            user.delenv("SPORE_DIR", raising=False)
            exec(example, {})
        assert json.loads(capsys.readouterr().out) == json.loads(printed)
        found = [*mismatches_of_commands(fleet, tmp_path)]
        for command, answer in answers(fleet):
            found += mismatches(answer, response_type(command), command)
        assert sorted(set(found)) == []


def mismatches_of_commands(fleet: LocalFleet, tmp_path: Path) -> Iterator[str]:
    for line, variant in COMMAND_LINES:
        command, *arguments = [word.format(tmp=tmp_path) for word in line.split()]
        directory = [] if command == "simulate" else ["--dir", str(fleet.nodes["a"].folder)]
        done = fleet.run([sys.executable, "-m", "node.cli", command, *arguments, *directory, "--json"])
        assert done.stdout, (line, done.stderr)
        yield from mismatches(json.loads(done.stdout), outputs(command)[variant], line)


def mismatches(value: Any, annotation: ast.expr, path: str) -> list[str]:
    """Describe each place where a JSON value differs from a type. `path` names the value."""
    if len(members := alternatives(annotation)) > 1:
        return min((mismatches(value, member, path) for member in members), key=len)
    name = short_name(annotation)
    if name == "AsyncIterator":
        return mismatches(value, annotation.slice, path)
    if name == "tuple":
        return mismatches(value, annotation.slice.elts[0], path)
    if name in SCALARS:
        return [] if type(value) in PYTHON_TYPES[SCALARS[name]] else [f"{path} is {value!r}"]
    if type(value) is not (list if name == "list" else dict):
        return [f"{path} is {value!r}"]
    if name == "list":
        return [each for item in value for each in mismatches(item, annotation.slice, path)]
    if name == "dict":
        return [each for item in value.values() for each in mismatches(item, annotation.slice.elts[1], path)]
    fields = {field.name: field for field in object_type(name).fields}
    found = [f"{path}.{key} is undocumented" for key in value if key not in {*fields, "why_code"}]
    for key, field in fields.items():
        if key in value:
            found += mismatches(value[key], field.annotation, f"{path}.{key}")
        elif field.is_required:
            found.append(f"{path}.{key} is missing")
    return found


def answers(fleet: LocalFleet) -> Iterator[tuple[str, Any]]:
    """Send requests to a real agent, and yield each response or row with its command."""
    name: dict[str, Any] = {"name": "model/best.pth"}
    soon = {"deadline_seconds": 20}
    where = fleet.ask("a", "where", **name)
    known = [name["name"], where["version"], where["origin"], where["digest"], []]
    asked: list[tuple[str, dict[str, Any]]] = [
        *(
            (do, name)
            for do in ("get", "here", "where", "versions", "progress", "plan", "broadcast", "delivery", "pin")
        ),
        *((do, {}) for do in ("ls", "peers", "events", "age", "recommend", "unprotected", "verify", "limit", "renew")),
        *((do, soon) for do in ("flush", "safe", "drain")),
        *((do, {"name": "watch/outputs"}) for do in ("files", "snapshots", "unwatch")),
        ("put", {"kind": "model", "name": "empty", "size": 0}),
        ("take", {"path": "/elsewhere/models/best.pth"}),
        ("latest", {"glob": "model/*"}),
        ("arrival", {"glob": name["name"]}),
        ("missing", {"records": [known]}),
        ("wait", {**name, "copies": 1}),
        ("sync", {"to": "b"}),
        ("lend", {"digest": where["digest"], "to": "b"}),
        ("token", {"ttl_seconds": 60}),
        ("revoke", {"node": "d"}),
        ("remove", {"node": "d"}),
        ("expire", {"glob": "none/*", "older_seconds": 60}),
    ]
    with socket.socket(socket.AF_UNIX) as agent:
        agent.connect(str(fleet.nodes["a"].folder / "agent.sock"))
        with agent.makefile("rb") as lines:
            for command, arguments in asked:
                agent.sendall(json.dumps({"id": 1, "do": command, **arguments}).encode() + b"\n")
                more = True
                while more:
                    line = json.loads(lines.readline())
                    assert "error" not in line, (command, line)
                    lines.read(line.get("bytes", 0))
                    more = line.get("more", False)
                    if "answer" in line:
                        yield command, line["answer"]
