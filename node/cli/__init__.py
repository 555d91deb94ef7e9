"""The command line: `spore`.

It talks to the agent over the local socket with the standard library alone and does no work of the agent's itself.
Whatever is slow to import (tables, configuration, certificates, the simulator) is imported by the command that needs
it, so that `spore --help` and a `put` in a loop start at once.

    failures   what can go wrong, as one sentence and an exit code
    options    the options that many commands share
    client     the socket
    output     JSON, sizes and times; `tables` fit a terminal; `progress` is the moving line of long commands
    verdict    what `spore` alone says; `completing` what Tab does
    service    the agent as a systemd unit: its text in `units`, the rest in `systemd`; `background` starts one without
    folders    which commands make or run a node's folder: init, token, join, revoke, agent, check
    putting    put, through a `pipeline`; `getting` get; `looking` ls, where, risk, events; `status` status, peers
    waiting    wait, flush, verify, rm; `finding` find; `rehearsing` simulate, demo
    mirroring  mirror, mirrors, fetch, send: done by `mirror_commands` and `live_mirror`, told by `mirror_output`
"""

from __future__ import annotations

import io
import sys


def main() -> None:
    """The `spore` command."""
    from node.cli.app import spore

    if isinstance(sys.stdout, io.TextIOWrapper) and sys.stdout.encoding != "utf-8":
        sys.stdout.reconfigure(errors="backslashreplace")  # names and tables have more than this locale can print
    spore()
