"""Finds unguarded uses of standard library features that some builds of Python lack.

A use is guarded if its function also calls `hasattr` with that name. Run as a program, this file checks the source
against the interpreter that runs it; `make nightly` does that with conda-forge's.
"""

import ast
import importlib
import re
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
MODULES = ("errno", "fcntl", "mmap", "os", "resource", "select", "signal", "socket", "sqlite3", "ssl", "time")
# conda-forge builds against glibc 2.17 and the headers of Linux 3.10. `posix_spawn` exists there, but `setsid` raises.
OPTIONAL = re.compile(
    r"os\.(copy_file_range|memfd_create|pidfd_open|posix_spawnp?|getrandom|eventfd\w*|setns|unshare|splice|P_PIDFD"
    r"|(MFD|RWF|GRND|EFD|SPLICE)_\w+)|signal\.pidfd_send_signal|fcntl\.(F_\w*SEAL\w*|F_OFD_\w+|FICLONE\w*)"
    r"|mmap\.MADV_FREE|select\.EPOLLEXCLUSIVE|socket\.(TCP_NOTSENT_LOWAT|SO_INCOMING_CPU|IPPROTO_MPTCP|IPV6_DONTFRAG)"
    r"|ssl\.OP_(ENABLE_KTLS|IGNORE_UNEXPECTED_EOF)"
)
OPTIONAL_METHODS = ("serialize", "deserialize", "enable_load_extension", "load_extension")  # of sqlite3.Connection
MACOS_ONLY = ("fcntl.F_FULLFSYNC",)


def unguarded(source: str, is_optional: Callable[[str], bool]) -> list[str]:
    """Return each unguarded use as "line: name"."""
    return [f"{line}: {name}" for line, name in _uses(ast.parse(source), frozenset(), is_optional)]


def _uses(node: ast.AST, guarded: frozenset[str], is_optional: Callable[[str], bool]) -> Iterator[tuple[int, str]]:
    if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
        guarded |= frozenset(re.findall(r"hasattr\(\w+, '(\w+)'\)", ast.unparse(node)))
    elif isinstance(node, ast.ImportFrom) and node.module in MODULES:
        names = (f"{node.module}.{alias.name}" for alias in node.names)
        yield from ((node.lineno, name) for name in names if is_optional(name))
    elif isinstance(node, ast.Attribute) and node.attr not in guarded:
        of_module = isinstance(node.value, ast.Name) and node.value.id in MODULES
        if (of_module and is_optional(ast.unparse(node))) or node.attr in OPTIONAL_METHODS:
            yield node.lineno, ast.unparse(node)
    for child in ast.iter_child_nodes(node):
        yield from _uses(child, guarded, is_optional)


def is_optional(name: str) -> bool:
    """Whether a known build lacks this name, or the running interpreter does."""
    module, _, attribute = name.partition(".")
    missing = not hasattr(importlib.import_module(module), attribute) and name not in MACOS_ONLY
    return missing or OPTIONAL.fullmatch(name) is not None


def in_the_product() -> list[str]:
    files = sorted(file for package in ("node", "storage", "client/spore") for file in (ROOT / package).rglob("*.py"))
    return [f"{file.relative_to(ROOT)}:{use}" for file in files for use in unguarded(file.read_text(), is_optional)]


if __name__ == "__main__":
    sys.exit("\n".join(f"{use} needs a fallback" for use in in_the_product()) or 0)
