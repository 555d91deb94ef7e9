"""Searches and pages the lists that are too long for a card."""

import re
from collections.abc import Mapping, Sequence

from node.base.ipc.errors import EXIT_USAGE, ApiError
from node.base.ipc.interface import JsonObject

PAGE_ROWS = 50


def page_of(rows: list[JsonObject], query: Mapping[str, str], searched: Sequence[str]) -> JsonObject:
    """Return the rows from offset `first` that have `text` in a searched field, in any case. Raises ApiError."""
    first = query.get("first", "0")
    if not re.fullmatch("[0-9]{1,9}", first):
        raise ApiError("first must be a whole number", EXIT_USAGE)
    text = query.get("text", "").strip().lower()
    found = [row for row in rows if text in " ".join(row[key] for key in searched).lower()]
    return {"count": len(found), "page_rows": PAGE_ROWS, "rows": found[int(first) :][:PAGE_ROWS]}
