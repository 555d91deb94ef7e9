"""What commands print: tables for people, JSON for programs, sizes, rates and times in words.

How a table is fitted to a terminal is in `tables`.
"""

from __future__ import annotations

import json
import time
from collections.abc import Iterable, Sequence
from typing import Any

Fields = dict[str, Any]
LISTED_MAX = 20  # rows of what a command says in passing; beyond it people want the sum, and a command that lists
DIGEST_CHARACTERS = 12  # of a digest in a table: enough to tell artifacts apart, short enough to read


def print_json(value: Any) -> None:
    """One JSON value, indented; never a bare NaN, which JSON does not have."""
    print(json.dumps(value, indent=2, allow_nan=False))


def print_json_rows(rows: Iterable[Fields]) -> None:
    """A list of any length, a row a line, printed as it comes."""
    before = "["
    for row in rows:
        print(f"{before}\n  {json.dumps(row, allow_nan=False)}", end="")
        before = ","
    print("[]" if before == "[" else "\n]")


def print_table(
    headings: Sequence[str], rows: Sequence[Sequence[Any]], right: Iterable[str] = (), spare: Sequence[str] = ()
) -> None:
    """Rows under headings. The columns named in `right` are numbers and end in line; those in `spare` are left out, in
    this order, where the terminal is too narrow."""
    from node.render.tables import print_rows

    print_rows([headings, *([plain(cell) for cell in row] for row in rows)], right, spare)


def plain(value: Any) -> str:
    """A value as text that cannot steer a terminal: what other nodes say of themselves ends up here."""
    text = "—" if value is None or value == "" else str(value)
    return "".join(character if character.isprintable() else "?" for character in text)


def short(digest: str) -> str:
    return digest[:DIGEST_CHARACTERS]


def yes(value: Any) -> str:
    return "yes" if value else "no"


def in_bytes(count: float) -> str:
    """1536 → 1.5 KiB."""
    if count < 1024:
        return f"{count:.0f} B"
    for unit in ("KiB", "MiB", "GiB", "TiB"):
        count /= 1024
        if count < 1024 or unit == "TiB":
            break
    return f"{count:,.1f} {unit}"


def in_time(seconds: float) -> str:
    """7.3 → 7.3 s; 4000 → 1 h 6 min."""
    if seconds < 60:
        return f"{seconds:.1f} s" if seconds < 10 else f"{seconds:.0f} s"
    whole = int(seconds)
    if whole < 3600:
        return f"{whole // 60} min {whole % 60} s"
    if whole < 86_400:
        return f"{whole // 3600} h {whole % 3600 // 60} min"
    return f"{whole // 86_400} d {whole % 86_400 // 3600} h"


def moment(seconds: float) -> str:
    """Seconds since 1970, by this machine's clock and zone."""
    return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(seconds))


def counted(count: int, noun: str) -> str:
    return f"{count:,} {noun}{'' if count == 1 else 's'}"
