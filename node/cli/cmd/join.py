"""`spore join`: join a cluster with a token."""

import sys
import time
from pathlib import Path

import click

from node.cli.cmd.init import host_name, start_agent
from node.cli.options import command, folder_argument
from node.ipc.address import LAPTOP_MARK
from node.ipc.errors import CommandError


@command("spore join TOKEN --node gpu-2 --start")
@click.argument("word", metavar="TOKEN")
@folder_argument
@click.option("--node", metavar="NAME", help="This node's name (default: the hostname).")
@click.option("--anew", is_flag=True, help="Replace an identity that expired, was revoked or was copied.")
@click.option("--laptop", is_flag=True, help="Store no replicas, accept no connections, and start the agent.")
@click.option("--start", is_flag=True, help="Start the agent in the background.")
def join(
    word: str, folder: Path | None, directory: Path, node: str | None, anew: bool, laptop: bool, start: bool
) -> None:
    """Join this machine to a cluster, using a token.

    Create the token with `spore token` on an issuer. If TOKEN is -, it is read from standard input.
    """
    from node.enrollment.join import JoinError, join_cluster

    place = folder or directory
    word = sys.stdin.read() if word == "-" else word
    try:
        joined = join_cluster(word, place, node or host_name(), clock=time.time, anew=anew)
    except JoinError as error:
        raise CommandError(str(error), code=error.code) from error
    print(f"{joined.identity.node} joined cluster {joined.identity.cluster}")
    if not (laptop or start):
        print(f"next: `spore agent {place}`")
        return
    from node.workflows.background import PEERS_SECONDS, agent_at

    if not laptop:
        start_agent(place, PEERS_SECONDS)
        return
    (place / LAPTOP_MARK).touch()
    agent_at(place)
    print("its agent is running, stores no replicas and accepts no connections; next: `spore mirror DIR NODE:`")
