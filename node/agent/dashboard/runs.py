"""The runs of the cluster as the dashboard shows them: their headline, their list, and the page of one run."""

import asyncio
from contextlib import suppress

from node.base.ipc.errors import ApiError
from node.base.ipc.interface import AgentApi, JsonObject
from node.base.ipc.runs import FAILED, INTERRUPTED, RUNNING, UNSAFE, require_run_name
from protocol import shell
from protocol.runs.health import Protection
from protocol.streams.summary import stream_of

ROWS_MAX = 8  # the card is the first, and must not push the others off the screen
RUNNING_ROWS_MIN = 4  # of those, so that failed runs cannot hide the ones in progress
SNAPSHOTS_MAX = 20
OUTPUT_LINES, LINE_CHARACTERS_MAX = 20, 2_000
OUTPUT_SECONDS = 5.0  # the rest of the page does not wait longer for a holder
BAD, WARN = "bad", "warn"
_RANKS = {BAD: 2, WARN: 1, "": 0}
_SHOWN = ("name", "state", "node", "exit_code", "step", "checkpoint", "durable_step", "durable_time", "recent")
_SNAPSHOT = ("snapshot", "time", "checkpoint", "bytes", "copies", "durable", "available", "kept", "kept_until")


def ranked(runs: list[JsonObject], alerts: list[JsonObject]) -> list[JsonObject]:
    """Return a row for each run, the most urgent first."""
    return sorted((_row(run, alerts) for run in runs), key=_urgency, reverse=True)


def overview(rows: list[JsonObject]) -> JsonObject:
    """Choose the card's rows from the ranked ones. The counts include the others."""
    running = [row for row in rows if row["state"] == RUNNING]
    reserved = running[:RUNNING_ROWS_MIN]
    others = [row for row in rows[:ROWS_MAX] if row not in reserved]
    troubled = [row for row in rows if row["tone"]]
    recent = [row for row in troubled if row["recent"]]
    return {
        "rows": sorted([*reserved, *others][:ROWS_MAX], key=_urgency, reverse=True),
        "count": len(rows),
        "running": len(running),
        "troubled": len(recent),
        "troubled_earlier": len(troubled) - len(recent),
        "tone": recent[0]["tone"] if recent else "",
    }


def _urgency(row: JsonObject) -> tuple[bool, int, bool, float]:
    return row["recent"], _RANKS[row["tone"]], row["state"] == RUNNING, row["time"]


def _row(run: JsonObject, alerts: list[JsonObject]) -> JsonObject:
    """Describe a run. Its own state comes first, because an alert waits for a threshold and later expires."""
    tone, problem = _problem(run)
    alert = next((each for each in alerts if each["run"] == run["name"]), None)
    if alert is not None and not problem:
        tone = BAD if alert["severity"] == "error" else WARN
        problem = alert["message"]
    return {**{key: run[key] for key in _SHOWN}, "time": run["time"] or 0.0, "tone": tone, "problem": problem}


def _problem(run: JsonObject) -> tuple[str, str]:
    state = run["state"]
    is_at_risk = run["protection"] == Protection.AT_RISK or state == UNSAFE
    sentences = []
    if state == FAILED:
        sentences.append(f"its command exited with {run['exit_code']}")
    if run["attention"]:
        sentences.append(run["attention"])
    elif is_at_risk:
        sentences.append(f"its last saves are not durable: {run['why']}".removesuffix(": "))
    elif state == INTERRUPTED:
        sentences.append("its machine or its `spore run` has disappeared, and no attempt has continued it")
    if not sentences:
        return "", ""
    return BAD if is_at_risk or state == FAILED else WARN, "; ".join(sentences)


async def page(api: AgentApi, name: str, user: int) -> JsonObject:
    """Return everything on a run's page, as far as this user may read it. Raises ApiError."""
    (run,) = await api.route("runs")(name=require_run_name(name), user=user)
    return {
        **_row(run, []),
        "attempts": run["attempts"],
        "snapshots": await _snapshots(api, name),
        "logs_command": shell.command("spore", "logs", name, "--all"),
        "output": await _output(api, name, user),
    }


async def _snapshots(api: AgentApi, name: str) -> list[JsonObject]:
    """List the whole saves of several hosts, and then the directory's snapshots."""
    stream = stream_of(name)
    rows = []
    for save in await api.route("saves")(f"{stream}/"):
        if save["whole"] and "kept" in save:
            rows.append({**save, "checkpoint": save["name"].removeprefix(f"{stream}/"), "bytes": save["size"]})
    with suppress(ApiError):  # it has none yet
        rows += await api.route("snapshots")(name)
    return [{key: row.get(key) for key in _SNAPSHOT} for row in rows[:SNAPSHOTS_MAX]]


async def _output(api: AgentApi, name: str, user: int) -> JsonObject:
    """Return the last lines of the first host for each attempt, or why there are none."""
    try:
        async with asyncio.timeout(OUTPUT_SECONDS):
            log = await api.route("run_log")(run=name, host=0, lines=OUTPUT_LINES, after=None, user=user)
    except ApiError as error:
        return {"attempts": [], "why": error.message}
    except TimeoutError:
        return {"attempts": [], "why": "no node that has it has answered yet"}
    attempts: dict[str, JsonObject] = {}
    for piece in log["pieces"]:
        for line in (piece["text"] + piece["unfinished"]).splitlines()[-OUTPUT_LINES:]:
            start = {"node": piece["node"], "began": piece["began"], "lines": []}
            attempts.setdefault(piece["attempt"], start)["lines"].append(_shortened(line.expandtabs()))
    why = next((piece["why"] for piece in log["pieces"] if piece["why"]), "")
    return {"attempts": [*attempts.values()], "why": why}


def _shortened(line: str) -> str:
    omitted = len(line) - LINE_CHARACTERS_MAX
    return f"{line[:LINE_CHARACTERS_MAX]}… [{omitted:,} more characters]" if omitted > 0 else line
