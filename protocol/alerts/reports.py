"""How a node tells the others of the problems that only it can see.

They are in the metadata of `spore/renewed/NODE`, because members accept no other record about a guest. The field
`problems` is a JSON list with one row of six strings per code.
"""

import json
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import NamedTuple

from protocol.alerts.records import EXPIRES, RENEWED
from protocol.alerts.values import Event, Problem, printable
from protocol.context import Context
from protocol.values import Hlc, NodeId, Record, number_in, text_in

PROBLEMS = "problems"
ROWS_BYTES_MAX = 1_400  # a record's metadata has 2,048, and also names two authorities
DETAILS = "spore status"  # on the node itself, it shows whatever a report omits
_HARMLESS = frozenset({"spore flush", "spore restart", "spore drain --undo", "spore du"})
_CODES = frozenset(code for code in Event if not code.startswith(("run_", Event.TEST)))


class Stated(NamedTuple):
    node: NodeId
    problems: list[Problem]
    expires_seconds: int | None  # of a certificate that is about to expire
    stamp: Hlc


def encode(problems: Sequence[Problem]) -> dict[str, str]:
    """Return the meta fields for problems with different codes. If they do not fit, the last lose their details."""
    rows = [[p.code, p.severity, p.subject, p.message, p.remedy, p.remedy_node] for p in problems]
    for row in reversed(rows):
        if len(json.dumps(rows)) > ROWS_BYTES_MAX:
            row[2:] = [""] * 4
    return {PROBLEMS: json.dumps(rows)} if rows else {}


def stated_by(ctx: Context, nodes: Iterable[NodeId]) -> list[Stated]:
    return [_stated_in(record) for node in sorted(nodes) if (record := ctx.current(f"{RENEWED}/{node}"))]


def _stated_in(record: Record) -> Stated:
    node = record.origin
    problems = {}
    try:
        for row in json.loads(text_in(record.meta, PROBLEMS) or "[]"):
            if problem := _problem_in(node, [printable(str(cell), ROWS_BYTES_MAX) for cell in row]):
                problems[problem.code] = problem
    except ValueError, TypeError, RecursionError:
        pass  # a guest can write anything
    return Stated(node, [*problems.values()], number_in(record.meta, EXPIRES), record.hlc)


def _problem_in(node: NodeId, row: list[str]) -> Problem | None:
    """Parse a row. Returns None for the code of a later release."""
    code, severity, subject, message, remedy, remedy_node = row[:6]
    if code not in _CODES:
        return None
    message = message or f"{node} reports {code}"
    return Problem(Event(code), node, message, remedy or DETAILS, subject, remedy_node, severity == "warning")


def without_commands(problem: Problem) -> Problem:
    """Return a rental's problem as others show it. A stranger must not choose a command that a user will paste."""
    cause = problem.message.partition("`")[0]
    remedy = problem.remedy if problem.remedy in _HARMLESS else DETAILS
    return replace(problem, message=f"{problem.node} says: {cause}", remedy=remedy, remedy_node="")
