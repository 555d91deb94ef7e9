"""`spore init`: create a cluster."""

import sys
from collections.abc import Collection
from pathlib import Path

import click

from node.base.host.addresses import short_host_name
from node.base.ipc.client import ask
from node.cli.cmd.completion import offer
from node.cli.cmd.token import TOKEN_SECONDS
from node.cli.options import command, folder_argument
from node.commands.workflows import CLUSTER_DEFAULT, HOSTS_FILE, PORT_DEFAULT
from node.commands.workflows.hints import dir_option
from protocol import shell
lazy from node.base.host.log_file import LOG
lazy from node.commands.workflows.background import ensure_agent
lazy from node.commands.workflows.create_cluster import create_cluster
lazy from node.commands.workflows.home_warnings import disk_warnings
lazy from node.commands.workflows.rate_choice import limit_here, limit_setting
lazy from node.config import load_fleet


@command("spore init --node gpu-1 --host gpu-2=10.0.0.2:7946 --start")
@folder_argument
@click.option("--node", metavar="NAME", help="This node's name (default: the hostname).")
@click.option("--cluster", metavar="NAME", help=f"The cluster's name (default: {CLUSTER_DEFAULT}).")
@click.option("--address", metavar="HOST:PORT", help=f"This node's address (default: detected, port {PORT_DEFAULT}).")
@click.option(
    "--host", "others", metavar="NAME=HOST:PORT", multiple=True, help="Another node of the cluster (repeatable)."
)
@click.option(
    "--limit", metavar="RATE", help="Upload limit of nodes without a provider default: 50 (MB/s), '1 Gbit/s' or none."
)
@click.option("--start", is_flag=True, help="Start the agent in the background and print the join commands.")
def init(
    folder: Path | None,
    directory: Path,
    node: str | None,
    cluster: str | None,
    address: str | None,
    others: tuple[str, ...],
    limit: str | None,
    start: bool,
) -> None:
    """Create a cluster with this machine as its first node.

    Creates the certificate authority, the node's identity and a commented hosts file in the data directory DIR. An
    existing hosts file in DIR is used unchanged.
    """
    place, named, rate = folder or directory, node or host_name(), limit_setting(limit)
    option = dir_option(place)
    identity = create_cluster(place, cluster, named, address, others, start, rate)
    print(f"{identity.node} created cluster {identity.cluster} in {place}")
    print(limit_here(place, named, rate))
    other_hosts = {name: host for name, host in load_fleet(place / HOSTS_FILE).hosts.items() if name != named}
    invite = f"`{shell.command('spore', 'invite', *option)}` prints the command that adds another machine"
    if start:
        start_agent(place, peers_seconds=0)
        if other_hosts:
            _print_joins(place, other_hosts)
        else:
            print(f"next:  {invite}")
    else:
        remedy = shell.command("spore", "start", *option)
        print(f"next: `{remedy}` starts its agent; the settings are in {place / HOSTS_FILE}")
        print(f"      {invite}")
    issuers = [name for name, host in other_hosts.items() if host.issuer]
    print(f"{'later:' if start else '':5} {_second_issuer(place, issuers)}, in case this node is lost")
    if message := offer():
        print(f"{'':{6 if start else 5}} {message}")
    for warning in disk_warnings(place, named):
        print(warning, file=sys.stderr)


def start_agent(place: Path, peers_seconds: float) -> None:
    ensure_agent(place, peers_seconds)
    print(f"its agent is running and logs to {place / LOG}")
    option = dir_option(place)
    stop = shell.command("spore", "stop", *option)
    install = shell.command("spore", "service", "install", *option)
    print(f"`{stop}` stops it; `{install}` starts it at every boot")


def host_name() -> str:
    """Return the short hostname, which is the default node name. Callers validate it."""
    return short_host_name().lower()


def _print_joins(place: Path, others: Collection[str]) -> None:
    """Print the `spore join` command for each other node in the hosts file. They share one token."""
    word = ask(place, "token", ttl_seconds=TOKEN_SECONDS, uses=len(others))["token"]
    print("\nnext, within an hour, run the matching command on each other machine:")
    print(*("  " + shell.command("spore", "join", word, "--node", name, "--start") for name in others), "", sep="\n")


def _second_issuer(place: Path, marked: list[str]) -> str:
    """Return a hint on giving a second node the CA key. It names the node marked `issuer: true`, if there is one."""
    if marked:
        authorize = shell.command("spore", "issuer", marked[0], "--dir", place)
        return f"once {marked[0]} runs, `{authorize}` makes it an issuer too"
    return "add a second issuer with `spore config set hosts.NODE.issuer true` and `spore issuer NODE`"
