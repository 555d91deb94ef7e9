"""Helpers that build short hosts files and return their errors and warnings."""

from node.config import inspect_fleet

TWO = "hosts:\n  a: {address: 10.0.0.1}\n  b: {address: 10.0.0.2}\n"


def sync(body: str, hosts: str = TWO) -> str:
    return f"cluster: c\n{hosts}sync_routing:\n  min_copies: 1\n{body}"


def host(body: str) -> str:
    return f"cluster: c\nhosts:\n  a: {{{body}}}\n"


def errors(text: str | bytes) -> list[str]:
    return [problem.describe("f") for problem in inspect_fleet(text).errors]
