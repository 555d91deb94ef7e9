"""The routing table agrees with the handlers, and the connection adds codes to what they return or raise."""

import inspect
from annotationlib import Format
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from node.agent.api.service import ROUTES, Service
from node.base.ipc.errors import ApiError
from node.base.ipc.interface import PutRequest
from node.base.ipc.routes import ANY_NAME, routes_of
from node.commands.without_agent.requests import StoreRequests
from protocol.errors import Code
from protocol.names import InvalidNameError
from storage.manifest.queries import InvalidQueryError
from tests.support.components.api_world import World, put, run


@pytest.mark.parametrize("command", ROUTES)
def test_each_command_has_a_handler_that_accepts_its_arguments(command: str) -> None:
    async def page(close: bool, user: int) -> Any: ...

    agent: Any = SimpleNamespace(health=SimpleNamespace(player_rows=None))
    service, route = Service(agent, page=page), ROUTES[command]
    names = {*route.arguments, *["user"] * route.takes_user, *["sock"] * (command in ("tunnel", "transfer"))}
    method = service.route(command)
    service.close()
    signature = inspect.signature(PutRequest if command == "put" else method, annotation_format=Format.STRING)
    signature.bind(**dict.fromkeys(names))
    assert route.reads in (None, ANY_NAME, *route.arguments)


def test_a_stored_root_takes_the_same_arguments_as_an_agent() -> None:
    for command, route in routes_of(StoreRequests).items():
        assert (route.arguments, route.takes_user) == (ROUTES[command].arguments, ROUTES[command].takes_user)


def test_unmarked_methods_and_internal_parameters_are_not_offered() -> None:
    assert not {"put_from", "put_share", "close"} & set(ROUTES)
    assert list(ROUTES["status"].arguments) == ["cluster"]
    assert list(ROUTES["tunnel"].arguments) == ["node"]


def test_every_why_is_sent_with_its_code(tmp_path: Path) -> None:
    async def body(world: World) -> None:
        talk = await world.talk()
        await talk.ask(b"x", **put("a", 1))
        assert (await talk.ask(do="risk"))["answer"][0]["why_code"] == "in_progress"
        assert (await talk.ask(do="drain"))["answer"]["why_code"] == ""

    run(tmp_path, body)


@pytest.mark.parametrize(
    ("fault", "code", "exit_code"),
    [
        (ApiError("no space", code=Code.DISK_FULL), "disk_full", 1),
        (InvalidNameError("bad name"), "invalid_name", 2),
        (InvalidQueryError("bad glob"), "invalid_request", 2),
        (KeyError("bug"), "internal_error", 1),
    ],
)
def test_every_error_is_sent_with_its_code(tmp_path: Path, fault: Exception, code: str, exit_code: int) -> None:
    async def body(world: World) -> None:
        world.api.fault = fault
        line = await (await world.talk()).ask(do="status")
        assert (line["code"], line["exit"]) == (code, exit_code)

    run(tmp_path, body)
