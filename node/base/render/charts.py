"""The dashboard's charts. `spore age --plot` writes the age chart to a file."""

from collections.abc import Sequence

from node.base.ipc.interface import JsonObject
from node.base.render import svg
from node.base.render.text import in_bytes, in_time

AGES = ((1.0, "1 s"), (60.0, "1 min"), (3_600.0, "1 h"), (86_400.0, "1 day"), (30 * 86_400.0, "30 days"))


def ages(rows: Sequence[JsonObject], title: str = "") -> str:
    """Draw an SVG bar chart of the age of the newest artifact under each name prefix."""
    return svg.bars([_bar(row) for row in rows], AGES, title)


def _bar(row: JsonObject) -> svg.Bar:
    lacking = f", missing on {len(row['stale'])}" if row["stale"] else ""
    return svg.Bar(row["prefix"], row["age_seconds"], in_time(row["age_seconds"]) + lacking, "b" if lacking else "a")


def rates(samples: Sequence[tuple[float, float]], seconds: float) -> str:
    """Draw this node's upload rate over the last `seconds`, from (time, bytes per second) samples, oldest first."""
    points = [(1 - (samples[-1][0] - at) / seconds, rate) for at, rate in samples]
    most = max(rate for _, rate in samples)
    return svg.strip(points, f"sent, at most {in_bytes(most)}/s", f"{seconds / 60:g} min ago", "now")
