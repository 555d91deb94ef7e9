"""The `spore` command line.

A command parses its options, calls the agent over the local socket or a workflow in `node.commands.workflows`, and
prints the result. Slow dependencies (tables, configuration, certificates, the simulator) are imported with `lazy`,
so that `spore --help` and a `put` in a loop start quickly.

- `app`: the command groups and the error handler
- `options`: the `command` decorator, and options that several commands share
- `cmd/`: one module per command
- `views/`: output that is long, or shared between commands
- `demo/`: the local cluster and the workloads of `spore demo`
"""

import io
import sys

from node.base.host.fast_start import prepare_process
from node.base.host.thread_errors import ignore_daemon_errors_at_exit
lazy from node.cli.app import spore


def main() -> None:
    prepare_process()
    ignore_daemon_errors_at_exit()
    if isinstance(sys.stdout, io.TextIOWrapper) and sys.stdout.encoding != "utf-8":
        sys.stdout.reconfigure(errors="backslashreplace")  # names and tables may not be encodable in this locale
    spore()
