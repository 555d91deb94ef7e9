"""`spore invite`: print the command that adds a machine."""

import sys
from pathlib import Path
from typing import Any

import click

from node.cli.cmd.token import new_token, terms_options
from node.cli.options import command
from node.render.text import counted, in_time, print_result


@command("spore invite", "spore invite --node gpu-4 --limit none")
@click.option("--node", "name", metavar="NAME", help="The new node's name (default: its hostname).")
@click.option("--limit", metavar="RATE", help="The new node's upload limit: 50 (MB/s), '1 Gbit/s' or none.")
@terms_options
def invite(name: str | None, limit: str | None, directory: Path, as_json: bool, **terms: Any) -> None:
    """Print the command that adds a machine to the cluster.

    Run this on an issuer, and the printed command on the new machine. It joins the cluster, adds a persistent node to
    the hosts file of all nodes, and starts the agent.
    """
    from node.enrollment.invitations import join_command
    from node.workflows.errors import usage_errors
    from node.workflows.rate_choice import as_variable, check_invited, limit_setting, limit_there
    from protocol.names import InvalidNameError, check_node

    with usage_errors(InvalidNameError):
        node = check_node(name) if name else ""
    rate = limit_setting(limit)
    check_invited(directory, node, rate)
    facts = new_token(directory, **terms)
    if rate and facts["ephemeral"]:
        line = f"{as_variable(rate)} {join_command(facts['token'], node)}"
    else:
        line = join_command(facts["token"], node, rate)
    print_result({**facts, "command": line}, as_json, line)
    if sys.stdout.isatty() and not as_json:
        machines = counted(facts["uses"], "machine")
        print(f"run this within {in_time(terms['ttl'])} on {machines} on which spore is installed", file=sys.stderr)
    if not as_json and (message := limit_there(directory, node, rate)):
        print(message, file=sys.stderr)
