"""`spore runs`: list the runs of the cluster, or the attempts of one."""

import time
from pathlib import Path
from typing import Any

import click

from node.base.ipc.client import ask
from node.base.ipc.runs import resumed_after_edits
from node.base.render.text import (
    ago,
    in_bytes,
    in_time,
    moment,
    print_facts,
    print_json_rows,
    print_plain,
    print_table,
)
from node.cli.options import command
from node.cli.stores import locations, opened, store_option, to_option
from protocol import shell
lazy from node.run.agent.bucket_reading import runs_in
lazy from node.run.hosts.restored_saves import RunSaves

NAMED_MAX = 3  # nodes for each reason that the trash has nothing

Row = dict[str, Any]


# JSON: list[RunRow]
# JSON with `NAME`: ShownRun
@command("spore runs run7", wide=True)
@click.argument("name", required=False)
@to_option
@store_option
def runs(name: str | None, to: str | None, stores: tuple[Path, ...], directory: Path, as_json: bool) -> None:
    """List the runs of `spore run`, or the attempts of the run NAME.

    A run that loses its machine continues from the durable step. The age is that of the durable step's save, and the
    size and copies are those of the newest snapshot. With --store, watched directories are listed too, and the
    durable step is the newest whose parts are all there.
    """
    stores, to = locations(stores, to)
    if stores:
        with opened(stores, to) as (_, served):
            rows = _rows(served, name)
    elif to is not None:
        rows = runs_in(directory, to, name, _rows)
    else:
        rows = _rows(directory, name)
    if name is not None:
        print_facts(rows[0], as_json, _print_run)
    elif as_json:
        print_json_rows(rows)
    elif stores:  # a disk does not record the copies on other nodes
        _print_runs([row | {"copies": "-"} for row in rows])
    else:
        _print_runs(rows, to)


def _rows(data: Path, name: str | None) -> list[Row]:
    if name is None:
        return list(ask(data, "runs"))
    return [row | {"history": RunSaves(data, name).reach()} for row in ask(data, "runs", name=name)]


def _print_runs(rows: list[Row], to: str | None = None) -> None:
    if not rows:
        where = f" in {to}" if to else ""
        print(f"there are no runs{where}; start one with `spore run --name NAME --dir DIR -- COMMAND`")
        return
    columns = ["run", "step", "durable", "age", "size", "remote", "state", "node"]
    print_table(columns, list(map(_cells, rows)), right=columns[1:6], spare=["node", "size", "remote"])
    for row in rows:
        for remark in _remarks(row):
            print_plain(f"{row['name']}: {remark}")


def _cells(row: Row) -> tuple[object, ...]:
    saved = row["durable_time"]
    age = "-" if saved is None else in_time(max(0, round(time.time() - saved)))
    state = _state(row) + ", at risk" * (row["protection"] == "at_risk")
    durable = _step(row["durable_step"])
    if durable == "-" and saved is not None:  # the save's name has no step, as with nanoGPT's ckpt.pt
        durable = "yes"
    is_only_in_bucket = row["durable"] and row["copies"] == 0
    remote = "bucket" if is_only_in_bucket else row["copies"]
    return row["name"], _step(row["step"]), durable, age, in_bytes(row["bytes"]), remote, state, row["node"]


def _state(row: Row) -> str:
    return f"failed (exit {row['exit_code']})" if row["state"] == "failed" else str(row["state"])


def _step(step: int | None) -> str:
    return "-" if step is None else str(step)


def _remarks(row: Row) -> list[str]:
    remarks = [row["why"]] if row["why"] else []
    if row["stopped_saving"]:
        usual = in_time(row["save_interval_seconds"])
        remarks.append(f"its last save was {ago(row['saved_time'])}, although it saved every {usual}")
    if row["went_backwards"]:
        listing = shell.command("spore", "restore", row["name"], "--list")
        remarks.append(f"it went backwards, because {row['went_backwards']}; see `{listing}`")
    if row["unseeded"]:
        remarks.append(f"it {row['unseeded']}")
    return remarks


def _print_run(row: Row) -> None:
    lines = [
        ("state", f"{_state(row)} on {row['node']}" + ", at risk" * (row["protection"] == "at_risk")),
        ("saved", _save(row["step"], row["checkpoint"], row["saved_time"])),
        ("durable", _save(row["durable_step"], row["durable_checkpoint"], row["durable_time"])),
        *(("", remark) for remark in _remarks(row)),
        *_reach(row["name"], row["history"]),
    ]
    for label, text in lines:
        print_plain(f"{label:9}{text}")
    attempts = row["attempts"]
    if not attempts:
        print("no attempt is recorded; it ran with --to, or with an older release of spore")
        return
    columns = ["attempt", "node", "started", "ran", "steps", "state", "exit", "lost"]
    cells = [_attempt_cells(attempt) for attempt in attempts]
    print_table(columns, cells, right=["attempt", "ran", "exit", "lost"], spare=["started", "ran"], separate=True)
    print()
    before = ""
    for attempt in attempts:
        if attempt["command"] not in ("", before):
            print_plain(f"command from attempt {attempt['number']}: {attempt['command']}")
        before = attempt["command"]
        if attempt["edited"]:
            print_plain(f"attempt {attempt['number']} {resumed_after_edits(attempt['edited'])}")
        if attempt["started_over"]:
            print(f"attempt {attempt['number']} started over; `spore logs` has the reason")


def _reach(name: str, history: Row) -> list[tuple[str, str]]:
    """Say how far back the kept snapshots and the trash reach."""
    lines = [("history", _back_to(history["oldest_kept"])), ("trash", _back_to(history["oldest_retired"]))]
    if history["oldest_retired"]:
        listing = shell.command("spore", "restore", name, "--list", "--all")
        return [*lines, ("", f"see `{listing}`")]
    lines += [("", f"{node} keeps none: {why}") for node, why in sorted(history["no_room"].items())[:NAMED_MAX]]
    lines += [("", f"{node} was not asked: {why}") for node, why in sorted(history["not_asked"].items())[:NAMED_MAX]]
    return lines


def _back_to(row: Row | None) -> str:
    return f"back to {_save(row['step'], row['checkpoint'], row['time'])}" if row else "no snapshot"


def _save(step: int | None, checkpoint: str, seconds: float | None) -> str:
    if seconds is None:
        return "no checkpoint"
    return ", ".join(filter(None, ["" if step is None else f"step {step}", checkpoint, ago(seconds)]))


def _attempt_cells(attempt: Row) -> tuple[object, ...]:
    ran = in_time(max(0.0, (attempt["ended"] or time.time()) - attempt["started"]))
    steps = "-" if attempt["last_step"] is None else f"{attempt['first_step'] or 0} to {attempt['last_step']}"
    lost = in_time(attempt["lost_seconds"]) if attempt["lost_seconds"] else "-"
    started, exit_code = moment(attempt["started"]), "-" if attempt["exit_code"] is None else attempt["exit_code"]
    return attempt["number"], attempt["node"], started, ran, steps, attempt["state"], exit_code, lost
