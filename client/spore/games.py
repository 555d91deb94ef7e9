"""Self-play: where a game is, and how each configuration stands."""

from __future__ import annotations

import re
import time
from collections.abc import Sequence
from glob import escape

from spore.connection import Connection, Limit, Location, call
from spore.errors import OldAgent, Refused
from spore.looking import dated, listed
from spore.responses import why_code
from spore.values import Configuration, Database, Found, JsonObject, made

USUAL = r"(?<![a-z0-9])[a-z]+\d*_\d+p(?![a-z0-9])"  # a board and a number of players: hex8_2p, hexagonal_4p


def find(
    key: str | int,
    *,
    glob: str | None = None,
    rows: str | None = None,
    fetch: bool = False,
    timeout: float | None = 60.0,
    directory: Location | None = None,
) -> Found:
    """Which databases, on which nodes, have the row with this id.

    `rows` is TABLE.COLUMN where the kind does not say it. `glob` narrows the databases; with `fetch`, those that no
    holder can look into are brought here.
    """
    limit, asked = Limit(timeout), {"key": str(key), "glob": glob, "rows": rows, "fetch": fetch}
    facts = call(directory, lambda agent: agent.ask("find", **asked, timeout_seconds=limit.left()), limit)
    unsearched = {row["name"]: row["why"] for row in facts["unsearched"]}
    return made(Found, facts, databases=tuple(made(Database, row) for row in facts["found"]), unsearched=unsearched)


def configurations(
    names: str | Sequence[str] | None = None,
    *,
    rows: str | None = None,
    timeout: float | None = 60.0,
    directory: Location | None = None,
) -> dict[str, Configuration]:
    """How each configuration stands in the whole fleet: the age of its newest data, and its number of games.

    Without `names`, all are found that read like `hex8_2p`. `rows` is TABLE.COLUMN where the kind does not say it.
    """
    limit = Limit(timeout)

    def work(agent: Connection) -> dict[str, Configuration]:
        if names is None:
            wanted = sorted({found for row in listed(agent, "*_[0-9]*p*") for found in re.findall(USUAL, row["name"])})
        else:
            wanted = [names] if isinstance(names, str) else list(names)
        return {name: _standing(agent, name, rows, limit) for name in wanted}

    return call(directory, work, limit)


def _standing(agent: Connection, name: str, rows: str | None, limit: Limit) -> Configuration:
    glob = f"*{escape(name)}*"
    artifacts = dated(agent, listed(agent, glob))
    last = max(artifacts, key=lambda row: row["modified_at"], default=None)
    age_hours = max(0.0, time.time() - last["modified_at"]) / 3600 if last else None
    size = sum(row["size"] for row in artifacts)
    return Configuration(
        name, len(artifacts), size, last["name"] if last else None, age_hours, *_games(agent, glob, rows, limit)
    )


def _games(agent: Connection, glob: str, rows: str | None, limit: Limit) -> tuple[int | None, str, str]:
    try:
        counted: list[JsonObject] = list(agent.rows("counts", glob=glob, rows=rows, timeout_seconds=limit.left()))
    except (OldAgent, Refused) as error:
        return None, str(error), error.code
    uncounted = (
        (f"{row['name']}: {row['why']}", why_code(row)) for row in counted if row["why"] and not row["skipped"]
    )
    return (sum(row["rows"] or 0 for row in counted), *next(uncounted, ("", "")))
