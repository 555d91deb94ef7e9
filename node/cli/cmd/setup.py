"""Commands that make, admit, check or run a node: init, join, agent, check; and token, revoke."""

from __future__ import annotations

import socket
import sys
import time
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from typing import Any

import click

from node.cli.cmd.completion import offer
from node.cli.options import SECONDS, UserPath, chosen, default_folder, folder_argument, folder_option, json_option
from node.ipc.address import LAPTOP_MARK
from node.ipc.client import Client
from node.ipc.errors import EXIT_NOT_ACHIEVED, EXIT_USAGE, CommandError, NoAgent
from node.render.text import in_time, plain, print_json
from protocol.errors import Code

HOSTS_FILE = "distributed_hosts.yaml"
HOSTS_FILE_MODE = 0o644  # not secret: users and Ansible read it
CLUSTER_DEFAULT = "fleet"
PORT_DEFAULT = 7946
TOKEN_SECONDS = 3600.0  # long enough to set up another machine, short enough that a leaked token expires soon
# Documentation addresses (RFC 5737 and 3849) use the default route and belong to nobody. No packet is sent to them.
DOCUMENTATION_ADDRESSES = ((socket.AF_INET, "192.0.2.1"), (socket.AF_INET6, "2001:db8::1"))


@click.command()
@folder_argument
@click.option("--node", metavar="NAME", help="This node's name (default: the hostname).")
@click.option("--cluster", metavar="NAME", help=f"The cluster's name (default: {CLUSTER_DEFAULT}).")
@click.option("--address", metavar="HOST:PORT", help=f"This node's address (default: detected, port {PORT_DEFAULT}).")
@click.option(
    "--host", "others", metavar="NAME=HOST:PORT", multiple=True, help="Another node of the cluster (repeatable)."
)
@click.option("--start", is_flag=True, help="Start the agent in the background and print the join commands.")
def init(
    folder: Path | None,
    directory: Path,
    node: str | None,
    cluster: str | None,
    address: str | None,
    others: tuple[str, ...],
    start: bool,
) -> None:
    """Create a cluster with this machine as its first node.

    Creates the certificate authority, the node's identity and a commented hosts file in the data directory DIR. An
    existing hosts file in DIR is used unchanged.
    """
    from node.config import ConfigError
    from node.pki.certificates import CertificateError
    from node.pki.identity import IdentityError, init_identity
    from protocol.names import InvalidNameError

    place = chosen(folder, directory)
    named = node or _host_name()
    try:
        _refuse_identity(place)
        hosts = _others(others)
        found = _hosts_file(place, cluster, named, address or (_address_towards(hosts) if start else None), hosts)
        identity = init_identity(place, found, named, now=time.time())
    except ConfigError as error:
        raise CommandError(str(error), EXIT_USAGE) from error
    except (IdentityError, InvalidNameError, CertificateError) as error:
        raise CommandError(str(error), EXIT_USAGE) from error
    except OSError as error:
        raise CommandError(
            f"{place} cannot be written ({error.strerror or error}); use another directory", EXIT_USAGE
        ) from error
    print(f"{identity.node} created cluster {identity.cluster} in {place}")
    if start:
        _print_joins(place, named, _start(place, peers_seconds=0))
    else:
        print(
            f"next: add the other hosts to {place / HOSTS_FILE}, run `spore check {place}`, then `spore agent {place}`;"
        )
        print(f"      `spore token --dir {place}` creates a join token for another machine")
    print(f"{'later:' if start else '':5} {_second_issuer(place, named)}, in case this node is lost")
    if message := offer():
        print(f"{'':{6 if start else 5}} {message}")


def _start(place: Path, peers_seconds: float) -> int:
    from node.workflows.background import LOG, start

    process = start(place, peers_seconds)
    print(f"its agent is running and logs to {place / LOG}")
    option = "" if place == default_folder() else f" --dir {place}"
    print(f"`kill {process}` stops it; `spore service install{option}` starts it at every boot")
    return process


def _print_joins(place: Path, node: str, process: int) -> None:
    """Print the `spore join` command for each other node in the hosts file. They share one token."""
    from node.config import load_fleet

    others = [name for name in load_fleet(place / HOSTS_FILE).hosts if name != node]
    if not others:
        print(f"next:  add the other hosts to {place / HOSTS_FILE}, and reload it with `kill -HUP {process}`;")
        print(f"       `spore token --dir {place}` creates a join token for another machine")
        return
    with Client(place) as client:
        word = client.ask("token", ttl_seconds=TOKEN_SECONDS, uses=len(others))["token"]
    print("\nnext, within an hour, run the matching command on each other machine:")
    print(*(f"  spore join {word} --node {name} --start" for name in others), "", sep="\n")


def _second_issuer(place: Path, node: str) -> str:
    """Return a hint on adding a second issuer, naming the node that the hosts file marks as one, if any."""
    from node.config import load_fleet

    marked = [name for name, host in load_fleet(place / HOSTS_FILE).hosts.items() if host.issuer and name != node]
    if marked:
        return f"once {marked[0]} runs, `spore issuer {marked[0]} --dir {place}` makes it an issuer too"
    return "mark a second host `issuer: true`"


def _refuse_identity(place: Path) -> None:
    """Fail before the hosts file is written. `init_identity` makes the same check later."""
    from node.pki.identity import IDENTITY_FOLDER, IdentityError

    if (place / IDENTITY_FOLDER).exists():
        raise IdentityError("exists", f"{place} already has an identity; use another directory")


def _others(words: tuple[str, ...]) -> dict[str, str]:
    """Parse the `--host NAME=ADDRESS` options."""
    others = {}
    for word in words:
        name, sign, there = word.partition("=")
        if not sign or name in others:
            raise CommandError(f"--host {word} is invalid: give each host once, as NAME=HOST:PORT", EXIT_USAGE)
        others[name] = there
    return others


def _hosts_file(place: Path, cluster: str | None, node: str, address: str | None, others: dict[str, str]) -> str:
    """Write the starter hosts file, or validate the existing one. Return the cluster's name."""
    from node.config import load_fleet, starter_hosts_file
    from node.host.atomic_files import make_node_folder, replace_file

    path = place / HOSTS_FILE
    if path.exists():
        fleet = load_fleet(path)
        if others:
            raise CommandError(f"{path} already exists; omit --host, and add the hosts to that file", EXIT_USAGE)
        if cluster not in (None, fleet.cluster):
            raise CommandError(f"{path} is for cluster {fleet.cluster}; omit --cluster, or edit the file", EXIT_USAGE)
        if node not in fleet.hosts:
            raise CommandError(f"{path} has no host {node}; add it there, or pass --node", EXIT_USAGE)
        return fleet.cluster
    name = cluster or CLUSTER_DEFAULT
    text = starter_hosts_file(name, node, address or f"{_own_address()}:{PORT_DEFAULT}", others)
    make_node_folder(place)
    replace_file(path, text.encode())
    path.chmod(HOSTS_FILE_MODE)
    return name


def _host_name() -> str:
    """Return the default node name. Callers validate it later, with a message that states the rule."""
    return socket.gethostname().partition(".")[0].lower()


def _address_towards(others: dict[str, str]) -> str | None:
    """Return this node's address on the route to the first other node, which need not be the default route.

    With `--start` the address goes into a token before the user can correct the hosts file.
    """
    for there in others.values():
        host = there[1:].partition("]")[0] if there.startswith("[") else there.partition(":")[0]
        if host and (own := _source(socket.AF_INET6 if ":" in host else socket.AF_INET, host)):
            return f"{own}:{PORT_DEFAULT}"
    return None


def _own_address() -> str:
    """Return this machine's address on the default route, in brackets if it is IPv6."""
    return next(filter(None, (_source(*towards) for towards in DOCUMENTATION_ADDRESSES)), "127.0.0.1")


def _source(family: socket.AddressFamily, host: str) -> str:
    """Return the source address for `host`, or "" if there is no route. Connecting a UDP socket sends nothing."""
    with suppress(OSError, ValueError), socket.socket(family, socket.SOCK_DGRAM) as sock:
        sock.connect((host, 9))
        own = str(sock.getsockname()[0])
        return f"[{own}]" if family == socket.AF_INET6 else own
    return ""


@click.command()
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

    place = chosen(folder, directory)
    word = sys.stdin.read() if word == "-" else word
    try:
        joined = join_cluster(word, place, node or _host_name(), clock=time.time, anew=anew)
    except JoinError as error:
        raise CommandError(str(error), EXIT_NOT_ACHIEVED) from error
    print(f"{joined.identity.node} joined cluster {joined.identity.cluster}")
    if not (laptop or start):
        print(f"next: `spore agent {place}`")
        return
    from node.workflows.background import PEERS_SECONDS, agent_at

    if not laptop:
        _start(place, PEERS_SECONDS)
        return
    (place / LAPTOP_MARK).touch()
    agent_at(place)
    print("its agent is running, stores no replicas and accepts no connections; next: `spore mirror DIR NODE:`")


@click.command()
@click.option("--ttl", metavar="S", type=SECONDS, default=TOKEN_SECONDS, help="How long it is valid (default: 1h).")
@click.option(
    "--uses", metavar="N", type=click.IntRange(min=1), default=1, help="How many joins it allows (default: 1)."
)
@click.option("--ephemeral", is_flag=True, help="For ephemeral nodes, which need not be in the hosts file.")
@folder_option
@json_option
def token(ttl: float, uses: int, ephemeral: bool, directory: Path, as_json: bool) -> None:
    """Create a token that lets a machine join the cluster.

    Run this on an issuer. Its agent need not be running.
    """
    try:
        with Client(directory) as client:
            facts = client.ask("token", ttl_seconds=ttl, uses=uses, ephemeral=ephemeral)
    except NoAgent:
        if not (directory / "identity").is_dir():
            raise
        facts = _make_token(directory, ttl, uses, ephemeral)
    if as_json:
        print_json(facts)
        return
    print(facts["token"])
    if sys.stdout.isatty():
        print(f"valid for {in_time(ttl)}: run `spore join TOKEN DIR` on the other machine", file=sys.stderr)


def _make_token(directory: Path, ttl: float, uses: int, ephemeral: bool) -> dict[str, Any]:
    """Create a token without the agent, and return the same fields. The token store's lock excludes a concurrent
    agent.
    """
    from node.config import ConfigError, load_fleet
    from node.pki.identity import Identity, IdentityError
    from node.pki.tokens import BOOK_FILE, TokenError, TokenStore, TokenStoreDamagedError

    now = time.time()
    try:
        fleet = load_fleet(directory / HOSTS_FILE)
        identity = Identity.load(directory, now=now, cluster=fleet.cluster)
        if not identity.issuer:
            issuers = ", ".join(name for name, host in sorted(fleet.hosts.items()) if host.issuer)
            where = f"run this on {issuers}" if issuers else "run this where `spore init` was run"
            raise CommandError(
                f"{identity.node} does not hold the cluster's key; {where}", EXIT_USAGE, code=Code.ISSUER_UNAVAILABLE
            )
        address = fleet.host(identity.node).dial_address
        if address is None:
            raise CommandError(f"{identity.node} has no address in {directory / HOSTS_FILE}; add it", EXIT_USAGE)
        made = TokenStore(identity.folder / BOOK_FILE).create(
            ttl_seconds=ttl,
            uses=uses,
            ephemeral=ephemeral,
            addresses=[address],
            ca_pin=identity.ca_pin,
            cluster=fleet.cluster,
            issuer=identity.node,
            now=now,
        )
    except (ConfigError, IdentityError, TokenError, TokenStoreDamagedError) as error:
        raise CommandError(str(error), EXIT_USAGE) from error
    except OSError as error:
        raise CommandError(
            f"{directory} cannot be written ({error.strerror or error}); run this as the agent's user", EXIT_USAGE
        ) from error
    return {"token": made, "expires_at": now + ttl, "uses": uses, "ephemeral": ephemeral}


@click.command()
@click.argument("node")
@folder_option
@json_option
def revoke(node: str, directory: Path, as_json: bool) -> None:
    """Revoke a node's certificates.

    Each node that learns of the revocation rejects all certificates issued to NODE so far.
    """
    with Client(directory) as client:
        facts = client.ask("revoke", node=node)
    if as_json:
        print_json(facts)
    else:
        print(f"{plain(facts['node'])} is revoked; it needs a new token to rejoin")


@click.command()
@folder_argument
def agent(folder: Path | None, directory: Path) -> int:
    """Run the agent in the foreground.

    SIGTERM or SIGINT stops the agent after a final flush. A second signal, at least a second later, stops it
    immediately. SIGHUP reloads the hosts file.
    """
    place = chosen(folder, directory)
    from node.ipc.startup import Starting

    with Starting(place) as starting:
        from node.daemon import run

        return run(place, starting)


@click.command()
@click.argument("path", metavar="[DIR|FILE]", required=False, type=UserPath())
@folder_option
@click.option("--convert", is_flag=True, help="Print a legacy hosts file converted to spore's format.")
@json_option
def check(path: Path | None, directory: Path, convert: bool, as_json: bool) -> int:
    """Validate a hosts file.

    Checks FILE, or the hosts file in DIR, and reports every error with its line number. Exits 2 if the file is invalid.
    """
    from node.config import converted, inspect_file

    found = inspect_file(chosen(path, directory))
    if convert and found.fleet:
        print(converted(Path(found.filename).read_bytes()), end="")
        return 0
    if as_json:
        facts = {
            "file": found.filename,
            "usable": found.fleet is not None,
            "cluster": found.fleet.cluster if found.fleet else None,
            "hosts": sorted(found.fleet.hosts) if found.fleet else [],
            "errors": [asdict(problem) for problem in found.errors],
            "warnings": [asdict(problem) for problem in found.warnings],
        }
        print_json(facts)
    else:
        print(found.report(), file=sys.stdout if found.fleet else sys.stderr)
    return 0 if found.fleet else EXIT_USAGE
