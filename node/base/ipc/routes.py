"""Derives the routing table of the local socket from the signatures of the methods that are marked as commands.

Each parameter is an argument, except `user` and those that are `Internal`. `Annotated[int, N]` permits 0 to N.
docs/reference/socket-commands.md is generated from these signatures, and from the comments on them and their marks.
"""

import inspect
from annotationlib import Format
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Annotated, Any, TypeVar, Union, get_args, get_origin

SIZE_MAX = (1 << 63) - 1  # the largest file size, and the largest integer in SQLite
PUT_BYTES_MAX = 1 << 50  # 1 PiB; a larger size is a client's mistake, and the agent does not wait for its bytes
ANY_NAME = ""  # as `Route.reads`: no argument limits the names that the command reads

T = TypeVar("T")
Copies = Annotated[int, 10_000]  # no fleet is larger
Seconds = Annotated[float, 10 * 365 * 86_400.0]  # a client that wants to wait longer passes 0, which means no timeout
Size = Annotated[int, SIZE_MAX]
Selector = Annotated[str, "selector"]  # the command first waits for the fleet's batched rows about this name or glob
Internal = Annotated[T, "internal"]  # only the agent's own code can pass it


@dataclass(frozen=True, slots=True)
class Argument:
    """One argument of a command. `default` is `...` if the argument is required."""

    type: type
    default: Any
    maximum: float


@dataclass(frozen=True, slots=True)
class Route:
    """One command. The method with the command's name in `node.agent.api.handlers.<handler>` receives the arguments."""

    handler: str
    arguments: Mapping[str, Argument]
    owners_only: bool
    takes_user: bool  # the method also receives the caller's user id, which is 0 for root and the agent's user
    reads: str | None  # if set, the command first waits for the fleet's batched rows; this argument selects its names


def command[Method](method: Method) -> Method:
    """Mark a method as a command that every user of the socket may send."""
    method.__dict__["owners_only"] = False
    return method


def owner_command[Method](method: Method) -> Method:
    """Mark a command that destroys data or admits nodes, as do `verify` with `rebuild` and `put` with `origin`."""
    method.__dict__["owners_only"] = True
    return method


def reads_all_names[Method](method: Method) -> Method:
    """Make a command wait for all of the fleet's batched rows first."""
    method.__dict__["reads"] = ANY_NAME
    return method


def routes_of(*handlers: type) -> dict[str, Route]:
    """Return the route of each marked method of these classes."""
    members = [member for handler in handlers for member in vars(handler).items()]
    return {name: _route(method) for name, method in members if hasattr(method, "owners_only")}


def _route(method: Any) -> Route:
    parameters = _parameters(method)
    if "request" in parameters:  # the arguments are the fields of its dataclass
        parameters = _parameters(parameters["request"][0])
    arguments, reads = {}, getattr(method, "reads", None)
    for name, (annotation, default) in parameters.items():
        expected, note = _type_and_note(annotation)
        if name == "user" or note == "internal":
            continue
        if note == "selector":
            reads, note = name, 0
        arguments[name] = Argument(expected, default, maximum=note)
    return Route(method.__module__.rpartition(".")[2], arguments, method.owners_only, "user" in parameters, reads)


def _parameters(function: Callable[..., Any]) -> dict[str, tuple[Any, Any]]:
    """Return each parameter's annotation and default. The return type may be imported only for type checking."""
    signature = inspect.signature(function, annotation_format=Format.FORWARDREF)
    return {
        name: (each.annotation, ... if each.default is each.empty else each.default)
        for name, each in signature.parameters.items()
        if name != "self"
    }


def _type_and_note(annotation: Any) -> tuple[type, Any]:
    """Return the class that an annotation requires, without `| None`, and the note of `Annotated` or else 0."""
    note = 0
    if get_origin(annotation) is Union:
        annotation, _ = get_args(annotation)
    if get_origin(annotation) is Annotated:
        annotation, note = get_args(annotation)
    return get_origin(annotation) or annotation, note
