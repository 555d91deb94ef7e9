"""`spore join`: join a cluster with a token."""

import os
import sys
import time
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import click
from click.core import ParameterSource

from node.base.ipc.address import LAPTOP_MARK
from node.cli.cmd.init import host_name, start_agent
from node.cli.options import command, folder_argument, usable_default_folder
from node.commands.workflows.hints import dir_option
from protocol import shell
lazy from node.agent.enrollment.join import Joined, JoinError, join_cluster
lazy from node.agent.enrollment.token_role import role_messages
lazy from node.commands.workflows.background import PEERS_SECONDS, agent_at, is_locked
lazy from node.commands.workflows.certificates import former_name
lazy from node.commands.workflows.errors import command_errors
lazy from node.commands.workflows.join_options import read_issuer, read_whereabouts
lazy from node.commands.workflows.joining import Joining, takes_token
lazy from node.commands.workflows.rate_choice import limit_here, limit_setting
lazy from node.commands.workflows.root_link import link_root, root_message
lazy from node.config import inspect_file
lazy from node.peers.pki.tokens import TokenError, parse_token


@command("spore join TOKEN --node gpu-2 --start")
@click.argument("word", metavar="TOKEN")
@folder_argument
@click.option(
    "--node", metavar="NAME", help="This node's name (default: from the hostname; with `--anew`, its old one)."
)
@click.option("--root", metavar="PATH", help="The directory in which your programs run (default: DIR/files).")
@click.option("--address", metavar="HOST:PORT", help="Where peers dial an unlisted node, or none (default: detected).")
@click.option("--issuer", metavar="NAME=HOST:PORT", help="An issuer that the token does not name.")
@click.option("--limit", metavar="RATE", help="The upload limit of an unlisted, persistent node, such as 50 (MB/s).")
@click.option("--anew", is_flag=True, help="Replace an identity that expired, was revoked or was copied.")
@click.option("--laptop", is_flag=True, help="Store no replicas, accept no connections, and start the agent.")
@click.option("--start", is_flag=True, help="Start the agent in the background.")
def join(
    word: str,
    folder: Path | None,
    directory: Path,
    node: str | None,
    root: str | None,
    address: str | None,
    issuer: str | None,
    limit: str | None,
    anew: bool,
    laptop: bool,
    start: bool,
) -> None:
    """Join this machine to a cluster, using a token.

    `spore invite` on an issuer prints this command with a new token. If TOKEN is -, it is read from standard input. A
    persistent node that the hosts file does not list is added to it on all nodes. An ephemeral node, or with
    --start any node, that has joined before applies the token and keeps its data. The default name of
    an ephemeral node ends in a random suffix, because rentals often share a hostname.
    """
    place = folder or directory
    word = sys.stdin.read() if word == "-" else word
    is_ephemeral = False
    with suppress(TokenError):  # the join reports it
        is_ephemeral = parse_token(word).ephemeral
    is_default = click.get_current_context().get_parameter_source("directory") is ParameterSource.DEFAULT
    if is_ephemeral and is_default and not folder:
        place = usable_default_folder()
    name = node or (former_name(place) if anew else "") or (None if is_ephemeral else host_name())
    whereabouts, issuers = read_whereabouts(address, laptop, os.environ), read_issuer(issuer)
    whereabouts = replace(whereabouts, limit=limit_setting(limit))
    root_path = Path(os.path.abspath(os.path.expanduser(root))) if root else None
    if not (anew or laptop) and takes_token(place, node, start):
        start |= is_locked(place)  # some tokens need a restart, and live runs wait for the agent
        place = Joining(word, node, print, whereabouts=whereabouts, issuers=issuers).apply(place)
        if root_path:
            link_root(place, root_path)
            print(root_message(place, root_path))
        if start:
            start_agent(place, PEERS_SECONDS)
        return
    if root_path:  # first, so that an interrupted join never leaves a node with the wrong root
        link_root(place, root_path)
    with command_errors(JoinError):
        joined = join_cluster(word, place, name, clock=time.time, anew=anew, whereabouts=whereabouts, issuers=issuers)
    print(f"{joined.identity.node} joined cluster {joined.identity.cluster}")
    print(limit_here(place, joined.identity.node, whereabouts.limit))
    if root_path:
        print(root_message(place, root_path))
    if not laptop:
        for message in role_messages(place, joined.identity.facts):
            print(message)
        if not joined.identity.facts.ephemeral:
            _print_address(joined, whereabouts.address)
    _start(place, laptop, start)


def _start(place: Path, laptop: bool, start: bool) -> None:
    """Start a new node's agent, or say how to."""
    if laptop:
        (place / LAPTOP_MARK).touch()
        agent_at(place)
        print("its agent is running, stores no replicas and accepts no connections; next: `spore mirror DIR NODE:`")
    elif start:
        start_agent(place, PEERS_SECONDS)
    else:
        remedy = shell.command("spore", "start", *dir_option(place))
        print(f"next: `{remedy}`")


def _print_address(joined: Joined, stated: str) -> None:
    """Say how to change the node's address if it has none, or not the one that the user stated."""
    fleet, node = inspect_file(joined.hosts_file).fleet, joined.identity.node
    listed = (fleet.host(node).dial_address or "none") if fleet else stated
    if listed != stated and (stated or listed == "none"):
        has = "no address and only dials out" if listed == "none" else f"the address {listed}"
        configure = shell.command("spore", "config", "set", f"hosts.{node}.address", "HOST:PORT")
        print(f"the hosts file gives it {has}; `{configure}` on an issuer sets one")
