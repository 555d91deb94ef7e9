"""Output helpers: JSON, tables, and human-readable sizes and times. `tables` fits a table to the terminal."""

import json
import sys
import time
from collections.abc import Callable, Iterable, Sequence, Sized
from typing import Any

from protocol.errors import with_codes

Fields = dict[str, Any]
LISTED_MAX = 20  # rows in a list that is not the command's main output; beyond this, a total is more useful
DIGEST_CHARACTERS = 12  # digest prefix in tables: enough to distinguish artifacts, short enough to read


def print_json(value: Any) -> None:
    """Print indented JSON, adding an error code (`why_code`) to each reason (`why`). NaN raises ValueError."""
    print(json.dumps(with_codes(value), indent=2, allow_nan=False))


def print_result(value: Any, as_json: bool, message: str) -> None:
    """Print a command's result: `value` as JSON, or else a one-line message."""
    if as_json:
        print_json(value)
    else:
        print_plain(message)


def print_facts(facts: Fields, as_json: bool, print_text: Callable[[Fields], None]) -> None:
    """Print a command's result as JSON, or else with `print_text`."""
    if as_json:
        print_json(facts)
    else:
        print_text(facts)


def print_listing(rows: list[Fields], as_json: bool, print_text: Callable[[list[Fields]], None]) -> None:
    """Print a command's rows as a JSON array, or else with `print_text`."""
    if as_json:
        print_json_rows(rows)
    else:
        print_text(rows)


def print_plain(line: str) -> None:
    """Print a line without its control characters. Use this for every line that has text from another node."""
    print(plain(line))


def print_to_stderr(line: str) -> None:
    """Print a line without its control characters to standard error, unless that is closed."""
    if sys.stderr is not None:
        print(plain(line), file=sys.stderr, flush=True)


def print_note(message: str) -> None:
    """Print a remark of spore to standard error, so that standard output has only the command's result."""
    print_to_stderr(f"spore: {message}")


def print_warning(message: str) -> None:
    print_note(f"warning: {message}")


def print_omitted(rows: Sized, template: str) -> None:
    """Say how many rows a list of `LISTED_MAX` has left out, if any. Their number fills the template."""
    if len(rows) > LISTED_MAX:
        print(template.format(len(rows) - LISTED_MAX))


def print_json_rows(rows: Iterable[Fields]) -> None:
    """Stream a JSON array of any length, one row per line."""
    before = "["
    for row in rows:
        print(f"{before}\n  {json.dumps(with_codes(row), allow_nan=False)}", end="")
        before = ","
    print("[]" if before == "[" else "\n]")


def print_table(
    headings: Sequence[str],
    rows: Sequence[Sequence[Any]],
    right: Iterable[str] = (),
    spare: Sequence[str] = (),
    separate: bool = False,
) -> None:
    """Print a table, after an empty line if it is `separate`.

    The `right` columns are right-aligned. A narrow terminal drops the `spare` columns, in order.
    """
    from node.base.render.tables import print_rows

    if separate:
        print()
    print_rows([headings, *([plain(cell) for cell in row] for row in rows)], right, spare)


def plain(value: Any) -> str:
    """Return a value as text without control characters, because text from other nodes could manipulate a terminal."""
    text = "—" if value is None or value == "" else str(value)
    return printable(text)


def printable(text: str) -> str:
    """Replace each unprintable character by a question mark."""
    return "".join(character if character.isprintable() else "?" for character in text)


def short(digest: str) -> str:
    return digest[:DIGEST_CHARACTERS]


def yes(value: Any) -> str:
    return "yes" if value else "no"


def in_bytes(count: float) -> str:
    """Format a byte count, such as 1536 as `1.5 KiB`."""
    if count < 1024:
        return f"{count:.0f} B"
    for unit in ("KiB", "MiB", "GiB", "TiB"):
        count /= 1024
        if count < 1024 or unit == "TiB":
            break
    return f"{count:,.1f} {unit}"


def in_time(seconds: float) -> str:
    """Format a duration in seconds, such as 4000 as `1 h 6 min`."""
    if seconds < 60:
        return f"{seconds:.1f} s" if seconds < 10 else f"{seconds:.0f} s"
    whole = int(seconds)
    if whole < 3600:
        return f"{whole // 60} min {whole % 60} s"
    if whole < 86_400:
        return f"{whole // 3600} h {whole % 3600 // 60} min"
    return f"{whole // 86_400} d {whole % 86_400 // 3600} h"


def moment(seconds: float) -> str:
    """Format a Unix time in the local time zone."""
    return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(seconds))


def counted(count: int, noun: str) -> str:
    return f"{count:,} {noun}{'' if count == 1 else 's'}"


def listed(names: Iterable[str], shown_max: int = 5) -> str:
    """Join names for a message. A long list ends with a count instead."""
    all_names = list(names)
    shown = ", ".join(all_names[:shown_max])
    omitted = len(all_names) - shown_max
    return f"{shown} and {omitted:,} more" if omitted > 0 else shown


def abridged(lines: Sequence[str], template: str, shown_max: int = LISTED_MAX) -> list[str]:
    """Return the first lines. If there are more, their number fills the template of a last line."""
    omitted = len(lines) - shown_max
    return [*lines[:shown_max], template.format(omitted)] if omitted > 0 else [*lines]


def amount(totals: Fields) -> str:
    """Format `artifacts` and `bytes`, as in `3 artifacts, 1.5 KiB`."""
    return f"{counted(totals['artifacts'], 'artifact')}, {in_bytes(totals['bytes'])}"


def ago(seconds: float | None) -> str:
    """Format the time since a Unix time, or return "" if there is none."""
    return f"{in_time(max(0.0, time.time() - seconds))} ago" if seconds else ""
