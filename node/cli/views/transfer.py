"""The output of `spore transfer`: total and per-node progress, the result, and the estimate of a dry run."""

from __future__ import annotations

import os
import sys
import time
from collections import deque
from collections.abc import Collection, Mapping

from node.render.text import LISTED_MAX, counted, in_bytes, in_time, plain, print_table
from node.transfer.jobs import FAILED, MOVING, Order, State
from node.transfer.reports import Report, totals

DRAW_SECONDS, LOG_SECONDS = 0.25, 10.0  # on a terminal; into a file
RATE_SECONDS = 10.0  # over which a rate is taken


def note(message: str) -> None:
    print(f"spore: {plain(message)}", file=sys.stderr)


class Progress:
    """On stderr: redrawn in place on a terminal, else a few lines now and then."""

    def __init__(self, quiet: bool) -> None:
        self._quiet, self._terminal = quiet, sys.stderr.isatty()
        self._shown_at, self._lines = time.monotonic(), 0
        self._moved: deque[tuple[float, dict[str, int]]] = deque()

    def show(self, states: Mapping[str, State], alive: Collection[str]) -> None:
        now = time.monotonic()
        self._moved.append((now, {node: _moved_bytes(state) for node, state in states.items()}))
        while now - self._moved[0][0] > RATE_SECONDS:
            self._moved.popleft()
        if self._quiet or now - self._shown_at < (DRAW_SECONDS if self._terminal else LOG_SECONDS):
            return
        self._shown_at, (then, before), (_, moved) = now, self._moved[0], self._moved[-1]
        rates = {
            node: max(0, size - before.get(node, size)) / max(now - then, DRAW_SECONDS) for node, size in moved.items()
        }
        self._draw(progress_lines(states, alive, rates))

    def close(self) -> None:
        if self._lines:
            self._draw([])

    def _draw(self, lines: list[str]) -> None:
        if self._terminal:
            columns, rows = os.get_terminal_size(sys.stderr.fileno())
            lines = [line[: (columns or 80) - 1] for line in lines[: (rows or 24) - 1]]
            sys.stderr.write(f"\x1b[{self._lines}F\x1b[J" if self._lines else "")
            self._lines = len(lines)
        sys.stderr.write("".join(f"{plain(line)}\n" for line in lines))
        sys.stderr.flush()


def progress_lines(states: Mapping[str, State], alive: Collection[str], rates: Mapping[str, float]) -> list[str]:
    chunks = [chunk for state in states.values() for chunk in state.chunks]
    # A repartition resets the counters, so never show less than the bytes already copied.
    shares = sum(state.done_bytes + state.flying_bytes for node, state in states.items() if node in alive)
    done = max(shares, sum(map(_moved_bytes, states.values())))
    total, rate, failed = totals(states), sum(rates.values()), sum(state.failed for state in states.values())
    words = [in_bytes(done)]
    if total is not None and total[1]:
        done = min(done, total[1])
        words = [f"{100 * done // total[1]}%", f"{in_bytes(done)} of {in_bytes(total[1])}"]
    words += [f"{counted(sum(chunk.files for chunk in chunks), 'file')} moved", f"{in_bytes(rate)}/s"]
    words += [f"{in_time((total[1] - done) / rate)} left"] if total is not None and rate else []
    words += [f"{failed:,} failed"] if failed else []
    if len(states) == 1:
        return [", ".join(words + [state.trouble for state in states.values() if state.trouble])]
    width = max(map(len, states), default=0)
    return [", ".join(words)] + [
        f"  {node:{width}}  {in_bytes(_moved_bytes(state)):>10}  "
        f"{in_bytes(rates.get(node, 0)):>10}/s  {_doing(state, node in alive)}".rstrip()
        for node, state in sorted(states.items())
    ]


def _moved_bytes(state: State) -> int:
    return sum(chunk.size_bytes for chunk in state.chunks) + state.flying_bytes


def _doing(state: State, alive: bool) -> str:
    if state.phase == FAILED or not alive:
        return state.trouble if state.phase == FAILED else "unreachable"
    return state.trouble if state.phase == MOVING else "waiting for other nodes"


def print_outcome(order: Order, report: Report, seconds: float) -> None:
    by_node: dict[str, list[int]] = {}
    for result in report["benchmark_results"]:
        row = by_node.setdefault(result["node"], [0, 0])
        row[:] = row[0] + result["total_number_of_files"], row[1] + result["total_bytes_transferred"]
    if len(by_node) > 1:
        rows = [(node, f"{files:,}", in_bytes(size)) for node, (files, size) in sorted(by_node.items())]
        print_table(("node", "files", "bytes"), rows, right=("files", "bytes"))
    files, size_bytes = report["moved_files"], report["moved_bytes"]
    words = [f"moved {counted(files, 'file')}, {in_bytes(size_bytes)}, in {in_time(seconds)}"]
    words[0] += f" ({in_bytes(size_bytes / seconds)}/s)" if size_bytes else ""
    if report["replaced_files"]:
        words.append(f"{report['replaced_files']:,} replaced existing files")
    _print_rest(order, report, files, words)
    for path in report["kept"]:
        print(f"the replaced file is kept as {plain(path)}")
    if report["kept"] and report["replaced_files"] > len(report["kept"]):
        print("the other replaced files are kept as NAME~TIME")


def print_estimate(order: Order, report: Report) -> None:
    from protocol.placement.prices import money

    nodes = report["nodes"]
    if len(nodes) > 1:
        rows = [
            (row["node"], f"{row['files']:,}", in_bytes(row["bytes"]), in_time(row["seconds"]), row["cost"])
            for row in nodes
        ]
        priced = [(*row[:-1], None if row[-1] is None else money(row[-1])) for row in rows]
        print_table(("node", "files", "bytes", "time", "cost"), priced, right=("files", "bytes", "time", "cost"))
    words = [f"would move {counted(report['files'], 'file')}, {in_bytes(report['bytes'])}"]
    if report["replaced_files"]:
        words.append(f"{report['replaced_files']:,} would replace existing files")
    _print_rest(order, report, report["files"], words)
    if report["bytes"]:
        pace = (
            "at the egress limit"
            if all(row["limit"] for row in nodes)
            else "assuming 1 Gbit/s for each node without a limit"
        )
        print(f"it would take about {in_time(report['seconds'])}, {pace}")
        unknown = "its cost is not known: see `egress_prices` in the hosts file"
        print(unknown if report["cost"] is None else f"its egress would cost {money(report['cost'])}")
    if cheaper := report["cheaper"]:
        print(f"{plain(cheaper['node'])} would do it for {money(cheaper['cost'])}: --nodes {plain(cheaper['node'])}")


def _print_rest(order: Order, report: Report, moved: int, words: list[str]) -> None:
    failures, messages = report["failures"], report["failed_messages"]
    named = sum(1 for failure in failures if failure["name"])
    if named == len(failures) and (there := (report["source_files"] or 0) - moved - named) > 0:
        words.append(f"{there:,} there already")
    if named:
        words.append(f"{named:,} {'cannot be moved' if order.dry else 'failed'}")
    asked = sum(not name.endswith("/") for name in order.only)
    if report["source_files"] is not None and (gone := asked - report["source_files"]) > 0:
        words.append(f"{gone:,} no longer at the source")
    if order.match and report["source_files"] == 0:
        words.append(f"no name matches {order.match}")
    print(plain("; ".join(words)), flush=True)
    for message in messages[:LISTED_MAX]:
        note(message)
    if len(messages) > LISTED_MAX:
        note(f"and {len(messages) - LISTED_MAX:,} more; --report and --json list all")
