"""`spore doctor`: check a node's set-up, and say how to correct it."""

from dataclasses import asdict
from pathlib import Path

import click

from node.base.ipc.errors import EXIT_DONE, EXIT_NOT_ACHIEVED
from node.base.render.text import counted, print_json, print_plain
from node.cli.options import command, folder_argument
lazy from node.commands.workflows.doctor.alerts import check_alerts, send_test
lazy from node.commands.workflows.doctor.checks import diagnose
lazy from node.commands.workflows.doctor.examination import examine
lazy from node.commands.workflows.doctor.features import check_features, check_locks


# JSON: Diagnosis
@command("spore doctor")
@folder_argument
@click.option("--test-alert", is_flag=True, help="Only send a test alert to this node's webhook or command.")
@click.option(
    "--volume",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    metavar="DIR",
    help="Probe the file system of this directory instead of the node's root.",
)
def doctor(folder: Path | None, test_alert: bool, volume: Path | None, directory: Path, as_json: bool) -> int:
    """Check this node's set-up and say what to correct.

    Lists the cluster's problems, as `spore status` does. Then checks the configuration, certificates, ports, clocks,
    rate limits, versions and alerts. Exits 1 if it finds a problem, and 0 if there are at most warnings.

    It connects to up to 32 nodes. A clock that differs by over 2 s is a warning, and by over 5 min a problem. To check
    this node's firewall, run the command on another node.

    It also probes the optional features of the kernel and the file system with temporary files, and says what each
    missing one costs. A missing feature is neither a problem nor a warning.
    """
    place = folder or directory
    if test_alert:
        findings = [("alerts", send_test(place))]
    else:
        found = examine(place)
        findings = [*diagnose(found), *(("alerts", finding) for finding in check_alerts(found))]
        findings += [("shared_root", finding) for finding in check_locks(found)]
        findings += [("features", finding) for finding in check_features(found, volume)]
    problems, warnings = (sum(finding.level == level for _, finding in findings) for level in ("problem", "warning"))
    if as_json:
        rows = [{"check": name, **asdict(each)} for name, each in findings]
        print_json({"ok": not problems, "findings": rows, "problems": [] if test_alert else found.problems})
    else:
        for name, finding in findings:
            print_plain(f"{finding.level:8} {name.replace('_', ' '):13} {finding.message}")
            if finding.remedy:
                print_plain(f"{'':22} -> {finding.remedy}")
        print(f"{counted(problems, 'problem')}, {counted(warnings, 'warning')}")
    return EXIT_NOT_ACHIEVED if problems else EXIT_DONE
