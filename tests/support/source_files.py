"""Lists and parses the project's source files."""

import ast
from functools import cache
from pathlib import Path

from tests.support.paths import ROOT

PACKAGES = ("protocol", "storage", "simulations", "node")


@cache
def sources(package: str = "") -> list[Path]:
    folders = [package] if package else list(PACKAGES)
    return sorted(path for folder in folders for path in (ROOT / folder).rglob("*.py"))


@cache
def tree(path: Path) -> ast.Module:
    return ast.parse(path.read_text(), str(path))


@cache
def place(path: Path) -> str:
    return path.relative_to(ROOT).as_posix()
