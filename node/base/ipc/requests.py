"""Parses a request of the local socket, and validates it against the routing table."""

import json
import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from node.base.ipc.address import LINE_BYTES_MAX
from node.base.ipc.errors import EXIT_USAGE, ApiError
from node.base.ipc.routes import PUT_BYTES_MAX, Argument, Route
from protocol.errors import Code, Reason

ID_CHARACTERS_MAX = 100  # an id is echoed in every line of the response
Id = int | str | None


@dataclass(frozen=True, slots=True)
class Request:
    """A validated request, with defaults filled in."""

    id: Id
    command: str
    route: Route
    arguments: Mapping[str, Any]

    @property
    def destructive(self) -> bool:
        return self.route.owners_only or bool(self.arguments.get("rebuild") or self.arguments.get("origin"))


class BadRequestError(ApiError):
    """A line is not a valid request. `skip_bytes` is the size of the content that follows it, or None if unknown."""

    def __init__(
        self, message: str, request_id: Id = None, skip_bytes: int | None = 0, exit_code: int = EXIT_USAGE
    ) -> None:
        super().__init__(message, exit_code)
        self.request_id = request_id
        self.skip_bytes = skip_bytes


def read_request(line: bytes, routes: Mapping[str, Route]) -> Request:
    """Parse and validate one line. Raises BadRequestError."""
    if len(line) > LINE_BYTES_MAX:
        raise BadRequestError(f"a request has at most {LINE_BYTES_MAX} bytes in its line; send content after the line")
    try:
        fields = json.loads(line)
    except ValueError, RecursionError:
        raise BadRequestError("this line is not JSON; send one JSON object per line") from None
    if not isinstance(fields, dict):
        raise BadRequestError('this line is not a JSON object; send one like {"id": 1, "do": "status"}')
    request_id = fields.get("id")
    skip_bytes = _content_bytes(fields)
    if not _usable_id(request_id):
        message = f"an id must be a number or a string of at most {ID_CHARACTERS_MAX} characters"
        raise BadRequestError(message, None, skip_bytes)
    try:
        return Request(request_id, *_command(fields, routes))
    except ValueError as error:
        raise BadRequestError(error.args[0], request_id, skip_bytes) from None
    except ApiError as error:  # `routes` has its own refusal
        message = Reason(error.code, error.message)
        raise BadRequestError(message, request_id, skip_bytes, error.exit_code) from None


def _usable_id(request_id: Any) -> bool:
    short = isinstance(request_id, str) and len(request_id) <= ID_CHARACTERS_MAX
    return request_id is None or isinstance(request_id, int) or short


def _content_bytes(fields: dict[str, Any]) -> int | None:
    """Return the size of the content that follows the line, even if the request is otherwise invalid."""
    if fields.get("do") != "put":
        return 0
    size = fields.get("size")
    return size if type(size) is int and 0 <= size <= PUT_BYTES_MAX else None


def _command(fields: dict[str, Any], routes: Mapping[str, Route]) -> tuple[str, Route, dict[str, Any]]:
    """Return the command, its route and all of its arguments. Raises ValueError with a message for the client."""
    command = fields.get("do")
    try:
        route = routes[command if isinstance(command, str) else ""]
    except KeyError:
        message = f"there is no command {str(command)[:40]!r}; use one of {', '.join(routes)}"
        raise ValueError(Reason(Code.UNSUPPORTED_REQUEST, message)) from None
    arguments = route.arguments
    for name in fields:
        if name not in arguments and name not in ("id", "do"):
            raise ValueError(Reason(Code.UNSUPPORTED_REQUEST, f"{command} takes no {name[:40]!r}; leave it out"))
    values = {name: _read(command, fields.get(name), name, arguments[name]) for name in arguments}
    return str(command), route, values


def _read(command: Any, value: Any, name: str, argument: Argument) -> Any:
    """Validate one argument and return its value."""
    expected: Any = argument.type
    if value is None:
        if argument.default is ...:
            raise ValueError(f"{command}: {name!r} is missing")
        return argument.default
    if expected is float and type(value) is int:
        value = float(value) if abs(value) <= argument.maximum else math.inf
    if type(value) is not expected:
        raise ValueError(f"{command}: {name!r} must be {_WORDS[expected]}")
    if argument.maximum and not 0 <= value <= argument.maximum:
        raise ValueError(f"{command}: {name!r} must be between 0 and {argument.maximum:g}")
    return value


_WORDS = {
    dict: "an object",
    list: "a list",
    str: "a string",
    int: "an integer",
    float: "a number",
    bool: "true or false",
}


def are_strings(values: Iterable[object]) -> bool:
    """Whether the items of a list in a request are all strings."""
    return all(isinstance(value, str) for value in values)
