"""The local socket refuses bad input, and destructive commands from other users."""

import json
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from node.agent.api.service import ROUTES
from node.base.ipc.address import LINE_BYTES_MAX
from node.base.ipc.requests import BadRequestError, Request, read_request
from tests.support.components.api_world import World, put, run

STRANGER = 54_321  # neither the agent's user nor root


# --- bad input ---

BAD_LINES = {
    b"nonsense": "not JSON",
    b"\xff\xfe\x00": "not JSON",
    b"[" * 5000: "not JSON",
    b"[1]": "not a JSON object",
    b'"status"': "not a JSON object",
    b'{"id":1}': "there is no command",
    b'{"id":1,"do":["put"]}': "there is no command",
    b'{"id":1,"do":"drop"}': "there is no command 'drop'; use one of put, ",
    b'{"id":{"a":1},"do":"peers"}': "an id must be a number or a string",
    b'{"id":1,"do":"peers","x":1}': "peers takes no 'x'",
    b'{"id":1,"do":"where"}': "'name' is missing",
    b'{"id":1,"do":"where","name":7}': "'name' must be a string",
    b'{"id":1,"do":"status","cluster":1}': "'cluster' must be true or false",
    b'{"id":1,"do":"wait","name":"a/b","copies":1.5}': "'copies' must be an integer",
    b'{"id":1,"do":"wait","name":"a/b","copies":true}': "'copies' must be an integer",
    b'{"id":1,"do":"wait","name":"a/b","copies":-1}': "'copies' must be between 0 and",
    b'{"id":1,"do":"flush","deadline_seconds":NaN}': "'deadline_seconds' must be between 0 and",
    b'{"id":1,"do":"flush","deadline_seconds":1e999}': "'deadline_seconds' must be between 0 and",
    b'{"id":1,"do":"flush","deadline_seconds":' + b"9" * 400 + b"}": "'deadline_seconds' must be between 0 and",
    b'{"id":1,"do":"put","kind":"model","name":"a","size":2,"mode":4096}xy': "not JSON",
    b'{"do":"where","name":"' + b"a" * LINE_BYTES_MAX + b'"}': "a request has at most",
    b"x" * (5 * LINE_BYTES_MAX): "a request has at most",
    b"x" * (1 << 20): "a request has at most",
}


@pytest.mark.parametrize("line", BAD_LINES, ids=lambda line: line[:40].decode("latin-1"))
def test_a_bad_line_gets_an_error_and_the_connection_stays_usable(tmp_path: Path, line: bytes) -> None:
    async def body(world: World) -> None:
        talk = await world.talk()
        talk.writer.write(line + b"\n")
        refused = await talk.answer()
        assert BAD_LINES[line] in refused["error"]
        assert refused["exit"] == 2
        assert (await talk.ask(id="next", do="peers"))["id"] == "next"

    run(tmp_path, body)


def test_a_put_with_a_bad_argument_is_skipped_with_its_content(tmp_path: Path) -> None:
    async def body(world: World) -> None:
        talk = await world.talk()
        refused = await talk.ask(b'{"do":"rm"}\n', **put("a", 12, mode=4096))
        assert "'mode' must be between 0 and" in refused["error"]
        assert (await talk.ask(id="next", do="peers"))["id"] == "next"
        assert world.api.puts == []

    run(tmp_path, body)


@pytest.mark.parametrize("size", [-1, None, "5", 1.5, True, 1 << 70])
def test_a_put_whose_length_is_unknown_ends_the_connection(tmp_path: Path, size: Any) -> None:
    async def body(world: World) -> None:
        talk = await world.talk()
        refused = await talk.ask(b"hello", **(put("a", 0) | {"size": size}))
        assert "'size'" in refused["error"]
        assert await talk.answer() is None
        other = await world.talk()
        assert (await other.ask(id=1, do="peers"))["id"] == 1

    run(tmp_path, body)


@pytest.mark.costly
@given(st.binary(max_size=300))
def test_arbitrary_bytes_raise_only_bad_request_errors(line: bytes) -> None:
    with suppress(BadRequestError):
        assert isinstance(read_request(line, ROUTES), Request)


VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=20),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=5), inner, max_size=3),
    max_leaves=5,
)


@pytest.mark.slow
@pytest.mark.system
@given(
    st.sampled_from(sorted(ROUTES)),
    st.dictionaries(st.sampled_from(["id", "name", "kind", "size", "mode", "copies", "deadline_seconds"]), VALUES),
)
def test_arbitrary_arguments_raise_only_bad_request_errors(command: str, arguments: dict[str, Any]) -> None:
    with suppress(BadRequestError):
        request = read_request(json.dumps({"do": command, **arguments}).encode(), ROUTES)
        assert set(request.arguments) == set(ROUTES[command].arguments)


def test_an_unexpected_exception_gets_an_error_and_the_connection_stays_usable(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async def body(world: World) -> None:
        world.api.fault = RuntimeError("the cat sat on it")
        talk = await world.talk()
        failed = await talk.ask(id=1, do="status")
        assert (
            failed["error"]
            == "the agent failed to handle this request (RuntimeError: the cat sat on it); see the agent's log"
        )
        assert failed["exit"] == 1
        assert (await talk.ask(id=2, do="status"))["answer"]["node"] == "node-a"

    run(tmp_path, body)
    assert "the cat sat on it" in caplog.text


# --- permissions ---

DESTRUCTIVE: list[dict[str, Any]] = [
    {"do": "rm", "name": "model/a"},
    {"do": "revoke", "node": "node-b"},
    {"do": "remove", "node": "node-b"},
    {"do": "drain"},
    {"do": "token", "ttl_seconds": 60},
    {"do": "verify", "rebuild": True},
]


@pytest.mark.parametrize("request_fields", DESTRUCTIVE, ids=lambda fields: fields["do"])
def test_other_users_cannot_send_destructive_commands(tmp_path: Path, request_fields: dict[str, Any]) -> None:
    async def body(world: World) -> None:
        talk = await world.talk()
        await talk.ask(b"x", **put("a", 1))
        refused = await talk.ask(id=1, **request_fields)
        assert refused["error"] == f"only the agent's user and root may {request_fields['do']}; use sudo"
        assert refused["exit"] == 2
        assert "answer" in await talk.ask(id=2, do="where", name="model/a")
        assert (await talk.ask(id=3, do="verify"))["more"]
        assert request_fields["do"] not in [command for command, argument in world.api.calls if argument is not False]

    run(tmp_path, body, owner=1000, user_of=lambda _: STRANGER)


@pytest.mark.parametrize("user", [1000, 0])
@pytest.mark.parametrize("request_fields", DESTRUCTIVE, ids=lambda fields: fields["do"])
def test_the_owner_and_root_can_send_destructive_commands(
    tmp_path: Path, user: int, request_fields: dict[str, Any]
) -> None:
    async def body(world: World) -> None:
        talk = await world.talk()
        await talk.ask(b"x", **put("a", 1))
        assert "error" not in await talk.ask(id=1, **request_fields)

    run(tmp_path, body, owner=1000, user_of=lambda _: user)


def test_the_client_is_identified_by_its_peer_credentials(tmp_path: Path) -> None:
    async def body(world: World) -> None:
        talk = await world.talk()
        assert "error" not in await talk.ask(id=1, do="revoke", node="node-b")

    run(tmp_path, body)  # the default is SO_PEERCRED, and the test runs as the owner


def test_a_handlers_own_connection_error_is_answered(tmp_path: Path) -> None:
    async def body(world: World) -> None:
        world.api.fault = ConnectionAbortedError("the mount is gone")
        talk = await world.talk()
        talk.writer.write(b'{"id":1,"do":"status"}\n')
        talk.writer.write_eof()
        assert "the mount is gone" in (await talk.answer())["error"]

    run(tmp_path, body)
