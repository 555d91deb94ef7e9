"""The result of `spore transfer`, and the estimate of a dry run."""

from node.base.render.text import (
    abridged,
    counted,
    in_bytes,
    in_time,
    plain,
    print_json,
    print_note,
    print_plain,
    print_table,
)
from node.copying.bucket_jobs.jobs import TransferJob
from node.copying.bucket_jobs.reports import Report
from protocol import shell
lazy from protocol.placement.prices import money


def print_report(as_json: bool, order: TransferJob, report: Report, seconds: float) -> None:
    if as_json:
        print_json(report)
    elif order.dry:
        _print_estimate(order, report)
    else:
        _print_outcome(order, report, seconds)


def _print_outcome(order: TransferJob, report: Report, seconds: float) -> None:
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
        print_plain(f"the replaced file is kept as {path}")
    if report["kept"] and report["replaced_files"] > len(report["kept"]):
        print("the other replaced files are kept in the same way")


def _print_estimate(order: TransferJob, report: Report) -> None:
    nodes = report["nodes"]
    if len(nodes) > 1:
        rows = []
        for row in nodes:
            cost = None if row["cost"] is None else money(row["cost"])
            rows.append((row["node"], f"{row['files']:,}", in_bytes(row["bytes"]), in_time(row["seconds"]), cost))
        print_table(("node", "files", "bytes", "time", "cost"), rows, right=("files", "bytes", "time", "cost"))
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
        option = shell.command("--nodes", cheaper["node"])
        print_plain(f"{cheaper['node']} would do it for {money(cheaper['cost'])}: {option}")


def _print_rest(order: TransferJob, report: Report, moved: int, words: list[str]) -> None:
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
    for message in abridged(messages, "and {:,} more; --report and --json list all"):
        print_note(message)
