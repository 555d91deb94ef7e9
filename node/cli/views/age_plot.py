"""`spore age --plot`: the page's chart of ages, in a file."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any

from node.ipc.errors import CommandError
from node.render.charts import ages


def draw(rows: list[dict[str, Any]], path: Path) -> None:
    title = f"Age of the newest version, {time.strftime('%Y-%m-%d %H:%M %Z')}"
    try:
        path.write_text(ages(rows, title), encoding="utf-8")
    except OSError as error:
        raise CommandError(f"{path} cannot be written: {error.strerror}; give --plot another path") from error
