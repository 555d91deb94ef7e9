"""Runs a program inside an agent's process, which ends with that process.

A program is a generator that yields events, and receives their answers, or yields a pause in milliseconds.
"""

from collections.abc import Generator, Sequence
from dataclasses import dataclass, replace
from typing import cast

from protocol.effects import Answer
from protocol.events import Audit, Await, Declare, Inherit, Put
from protocol.leases.procedures import Procedure
from protocol.values import Record
from simulations.checks.oracle import Request
from simulations.fakes.node import SimNode

WAIT_MS = 20_000  # the longest that a program waits for copies

Event = Put | Inherit | Declare | Await | Audit
Program = Generator[Sequence[Event] | int, list[Answer]]
type Step[T] = Generator[Sequence[Event] | int, list[Answer], T]  # a part of a program, with a result


class RefusedError(Exception):
    """The core refused an event."""


def run_program(node: SimNode, program: Program, answers: list[Answer] | None = None) -> None:
    try:
        step = next(program) if answers is None else program.send(answers)
    except StopIteration:
        return
    if isinstance(step, int) or not step:
        node.later(step if isinstance(step, int) else 0, run_program, node, program, [])
        return
    count, collected = len(step), list[Answer]()

    def answered(answer: Answer) -> None:
        collected.append(answer)
        if len(collected) == count:
            node.later(0, run_program, node, program, collected)

    for event in step:
        if node.up:
            what, deadline_ms = type(event).__name__.lower(), node.env.schedule.now_ms + 2 * WAIT_MS
            request = Request(
                node.name, what, "" if isinstance(event, Audit) else event.name, None, 0, deadline_ms, answered
            )
            node.handle(replace(event, request=node.env.oracle.ask(request)))


@dataclass(frozen=True, slots=True)
class SimTimer:
    node: SimNode
    poll_ms: int = 100

    def now_ms(self) -> int:
        return self.node.clock_ms()

    def elapsed_ms(self) -> int:
        """The hours that a workload skips do not count, because no node can answer within them."""
        return self.node.env.schedule.now_ms


def execute[T](node: SimNode, procedure: Procedure[T]) -> Step[T]:
    """Execute a procedure of the protocol. Raises RefusedError if one of its writes fails."""
    answer: Record | None = None
    while True:
        try:
            step = procedure.send(answer)
        except StopIteration as end:
            return cast(T, end.value)
        answer = None
        if isinstance(step, int):
            yield step
        elif isinstance(step, Declare):
            answer = accepted((yield [step]))[0].record
        else:
            node.handle(step)


def declare(events: Sequence[Declare]) -> Program:
    yield events


def accepted(answers: list[Answer]) -> list[Answer]:
    """Return the answers. Raises RefusedError if one is an error."""
    if any(answer.error for answer in answers):
        raise RefusedError
    return answers
