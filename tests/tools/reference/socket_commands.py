"""Generates socket-commands.md from the routing table and the return types of the handlers."""

import ast
from collections.abc import Iterator

from node.base.ipc.routes import ROUTES, Argument
from tests.tools.reference.json_types import SCALARS, described, short_name
from tests.tools.reference.markdown import page, table
from tests.tools.reference.source import name_of, source

INTRODUCTION = "Each heading is a value of `do` in the [socket API](socket-api.md#requests)."
ROUTING_TABLE = "node/base/ipc/routes.py"


def response_type(command: str) -> ast.expr:
    """Return the return annotation of a command's handler."""
    if command == "page":  # the daemon owns the dashboard
        path, method = "node/agent/daemon.py", "_page"
    else:
        path, method = f"node/agent/api/handlers/{ROUTES[command].handler}.py", command
    classes = [statement for statement in source(path).tree.body if isinstance(statement, ast.ClassDef)]
    (handler,) = [member for each in classes for member in each.body if name_of(member) == method]
    return handler.returns


def generate() -> str:
    file = source(ROUTING_TABLE)
    routes = dict(zip(file.value("ROUTES").keys, file.value("ROUTES").values, strict=True))
    parts = [INTRODUCTION]
    for heading, keys in file.grouped(routes).items():
        parts.append(f"## {heading}")
        for key in keys:
            parts += _command(key, arguments=routes[key].args[1])
    return page("Socket commands", f"`{ROUTING_TABLE}` and the handlers' types", parts)


def _command(key: ast.Constant, arguments: ast.Dict) -> Iterator[str]:
    file, route = source(ROUTING_TABLE), ROUTES[key.value]
    action = file.comment(key)
    assert action, f"the route {key.value} needs a comment"
    rows = []
    for name in arguments.keys:
        argument = route.arguments[name.value]
        meaning = file.comment(name) if name.lineno > key.lineno else ""
        rows.append((f"`{name.value}`", _type(argument), _default(argument), meaning))
    yield f"### {key.value}"
    yield f"{action} Only the agent's user and root may send it." if route.owners_only else action
    yield table(("argument", "type", "default", "meaning"), rows)
    yield f"Response: {_response(response_type(key.value))}."


def _type(argument: Argument) -> str:
    return {**SCALARS, "list": "list", "dict": "object"}[argument.type.__name__]


def _default(argument: Argument) -> str:
    if argument.default is ...:
        return "required"
    if argument.default in (None, ""):
        return "none"
    return f"{argument.default:g}" if argument.type is float else str(argument.default).lower()


def _response(annotation: ast.expr) -> str:
    if short_name(annotation) == "AsyncIterator":
        return f"a stream of rows, each {described(annotation.slice, 'json.md')}"
    if short_name(annotation) == "tuple":
        return f"one row, {described(annotation.slice.elts[0], 'json.md')}, and then blocks of bytes"
    return described(annotation, "json.md")
