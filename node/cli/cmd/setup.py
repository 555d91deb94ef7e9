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

HOSTS_FILE = "distributed_hosts.yaml"
HOSTS_FILE_MODE = 0o644  # no secret: people and Ansible read it
CLUSTER_DEFAULT = "fleet"
PORT_DEFAULT = 7946
TOKEN_SECONDS = 3600.0  # long enough to walk to the other machine, short enough to forget
# RFC 5737 and 3849: routed like any address, owned by nobody; nothing is sent there.
DOCUMENTATION_ADDRESSES = ((socket.AF_INET, "192.0.2.1"), (socket.AF_INET6, "2001:db8::1"))


@click.command()
@folder_argument
@click.option("--node", metavar="NAME", help="This node's name (default: the host's).")
@click.option("--cluster", metavar="NAME", help=f"The cluster's name (default: {CLUSTER_DEFAULT}).")
@click.option(
    "--address", metavar="HOST:PORT", help=f"Where others dial this node (default: its address, {PORT_DEFAULT})."
)
@click.option(
    "--host", "others", metavar="NAME=HOST:PORT", multiple=True, help="Another host of the fleet (may be repeated)."
)
@click.option(
    "--start", is_flag=True, help="Start the agent in the background, and print the line for each other host."
)
def init(
    folder: Path | None,
    directory: Path,
    node: str | None,
    cluster: str | None,
    address: str | None,
    others: tuple[str, ...],
    start: bool,
) -> None:
    """Begin a cluster with this node.

    Makes the authority, the node's identity and a commented hosts file. A hosts file that lies in DIR already is used
    as it is.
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
            f"{place} cannot be written ({error.strerror or error}); name another folder", EXIT_USAGE
        ) from error
    print(f"{identity.node} begins cluster {identity.cluster} in {place}")
    if start:
        _print_joins(place, named, _start(place, peers_seconds=0))
    else:
        print(
            f"next: add the other hosts to {place / HOSTS_FILE}, run `spore check {place}`, then `spore agent {place}`;"
        )
        print(f"      `spore token --dir {place}` lets another machine in")
    print(f"{'later:' if start else '':5} {_second_issuer(place, named)}, so that this node may be lost")
    if message := offer():
        print(f"{'':{6 if start else 5}} {message}")


def _start(place: Path, peers_seconds: float) -> int:
    from node.workflows.background import LOG, start

    process = start(place, peers_seconds)
    print(f"its agent runs, and logs to {place / LOG}")
    option = "" if place == default_folder() else f" --dir {place}"
    print(f"`kill {process}` ends it; `spore service install{option}` has it outlast a reboot")
    return process


def _print_joins(place: Path, node: str, process: int) -> None:
    """One token for all other hosts of the file, in the line that each of them is to run."""
    from node.config import load_fleet

    others = [name for name in load_fleet(place / HOSTS_FILE).hosts if name != node]
    if not others:
        print(f"next:  add the other hosts to {place / HOSTS_FILE}, and have it read with `kill -HUP {process}`;")
        print(f"       `spore token --dir {place}` lets another machine in")
        return
    with Client(place) as client:
        word = client.ask("token", ttl_seconds=TOKEN_SECONDS, uses=len(others))["token"]
    print("\nnext, within an hour, on each of the other machines its own line:")
    print(*(f"  spore join {word} --node {name} --start" for name in others), "", sep="\n")


def _second_issuer(place: Path, node: str) -> str:
    """How another host becomes an issuer, too: the one that the hosts file marks, if it marks any."""
    from node.config import load_fleet

    marked = [name for name, host in load_fleet(place / HOSTS_FILE).hosts.items() if host.issuer and name != node]
    if marked:
        return f"`spore issuer {marked[0]} --dir {place}` makes {marked[0]} an issuer too once it runs"
    return "mark a second host `issuer: true`"


def _refuse_identity(place: Path) -> None:
    """Before the hosts file is written; `init_identity` refuses too."""
    from node.pki.identity import IDENTITY_FOLDER, IdentityError

    if (place / IDENTITY_FOLDER).exists():
        raise IdentityError("exists", f"{place} already has an identity; use another folder")


def _others(words: tuple[str, ...]) -> dict[str, str]:
    """Other hosts, as `--host NAME=ADDRESS` gives them."""
    others = {}
    for word in words:
        name, sign, there = word.partition("=")
        if not sign or name in others:
            raise CommandError(f"--host {word} is not usable: write each host once, as NAME=HOST:PORT", EXIT_USAGE)
        others[name] = there
    return others


def _hosts_file(place: Path, cluster: str | None, node: str, address: str | None, others: dict[str, str]) -> str:
    """Write the starter hosts file, or take the one that is there; returns the cluster's name."""
    from node.config import load_fleet, starter_hosts_file
    from node.host.atomic_files import make_node_folder, replace_file

    path = place / HOSTS_FILE
    if path.exists():
        fleet = load_fleet(path)
        if others:
            raise CommandError(f"{path} is there already; leave --host out, and add the hosts to it", EXIT_USAGE)
        if cluster not in (None, fleet.cluster):
            raise CommandError(f"{path} is of cluster {fleet.cluster}; leave --cluster out, or edit it", EXIT_USAGE)
        if node not in fleet.hosts:
            raise CommandError(f"{path} has no host {node}; add it there, or say --node", EXIT_USAGE)
        return fleet.cluster
    name = cluster or CLUSTER_DEFAULT
    text = starter_hosts_file(name, node, address or f"{_own_address()}:{PORT_DEFAULT}", others)
    make_node_folder(place)
    replace_file(path, text.encode())
    path.chmod(HOSTS_FILE_MODE)
    return name


def _host_name() -> str:
    """The host's name as a node's name; what does not fit is refused later, with the rule."""
    return socket.gethostname().partition(".")[0].lower()


def _address_towards(others: dict[str, str]) -> str | None:
    """This node's address in the network of the first other host, which need not be that of the default route: with
    `--start` it goes into a token before anybody could correct the hosts file."""
    for there in others.values():
        host = there[1:].partition("]")[0] if there.startswith("[") else there.partition(":")[0]
        if host and (own := _source(socket.AF_INET6 if ":" in host else socket.AF_INET, host)):
            return f"{own}:{PORT_DEFAULT}"
    return None


def _own_address() -> str:
    """The address this machine uses towards others, as it stands before a port."""
    return next(filter(None, (_source(*towards) for towards in DOCUMENTATION_ADDRESSES)), "127.0.0.1")


def _source(family: socket.AddressFamily, host: str) -> str:
    """Nothing where there is no route. Connecting a datagram socket sends nothing."""
    with suppress(OSError, ValueError), socket.socket(family, socket.SOCK_DGRAM) as sock:
        sock.connect((host, 9))
        own = str(sock.getsockname()[0])
        return f"[{own}]" if family == socket.AF_INET6 else own
    return ""


@click.command()
@click.argument("word", metavar="TOKEN")
@folder_argument
@click.option("--node", metavar="NAME", help="This node's name (default: the host's).")
@click.option("--anew", is_flag=True, help="Replace an identity that has expired, was revoked or copied.")
@click.option("--laptop", is_flag=True, help="Hold no copies, only dial out, and start the agent now.")
@click.option("--start", is_flag=True, help="Start the agent in the background.")
def join(
    word: str, folder: Path | None, directory: Path, node: str | None, anew: bool, laptop: bool, start: bool
) -> None:
    """Enter a cluster with a token.

    `spore token` makes one on an issuer; `-` reads it from standard input.
    """
    from node.enrollment.join import JoinError, join_cluster

    place = chosen(folder, directory)
    word = sys.stdin.read() if word == "-" else word
    try:
        joined = join_cluster(word, place, node or _host_name(), clock=time.time, anew=anew)
    except JoinError as error:
        raise CommandError(str(error), EXIT_NOT_ACHIEVED) from error
    print(f"{joined.identity.node} belongs to cluster {joined.identity.cluster}")
    if not (laptop or start):
        print(f"next: `spore agent {place}`")
        return
    from node.workflows.background import PEERS_SECONDS, agent_at

    if not laptop:
        _start(place, PEERS_SECONDS)
        return
    (place / LAPTOP_MARK).touch()
    agent_at(place)
    print("its agent runs, holds no copies and only dials out; next: `spore mirror FOLDER NODE:`")


@click.command()
@click.option("--ttl", metavar="S", type=SECONDS, default=TOKEN_SECONDS, help="How long it can be used (default 1h).")
@click.option("--uses", metavar="N", type=click.IntRange(min=1), default=1, help="For how many machines (default 1).")
@click.option("--ephemeral", is_flag=True, help="For machines that may vanish, named in the hosts file or not.")
@folder_option
@json_option
def token(ttl: float, uses: int, ephemeral: bool, directory: Path, as_json: bool) -> None:
    """Make a token that lets a machine join.

    On an issuer, whether its agent runs or not.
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
        print(f"good for {in_time(ttl)}: run `spore join TOKEN DIR` on the other machine", file=sys.stderr)


def _make_token(directory: Path, ttl: float, uses: int, ephemeral: bool) -> dict[str, Any]:
    """The same as the agent's answer, from the issuer's folder; the book's lock keeps the two apart."""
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
            raise CommandError(f"{identity.node} does not hold the cluster's key; {where}", EXIT_USAGE)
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
    """Shut a node out.

    Its certificates up to now are refused by every node that hears of it.
    """
    with Client(directory) as client:
        facts = client.ask("revoke", node=node)
    if as_json:
        print_json(facts)
    else:
        print(f"{plain(facts['node'])} is shut out; it may come back only with a new token")


@click.command()
@folder_argument
def agent(folder: Path | None, directory: Path) -> int:
    """Run the agent of a node's folder.

    SIGTERM or SIGINT ends it after a last flush; a second signal, a second or more later, means now. SIGHUP reads the
    hosts file again.
    """
    place = chosen(folder, directory)
    from node.ipc.startup import Starting

    with Starting(place) as starting:
        from node.daemon import run

        return run(place, starting)


@click.command()
@click.argument("path", metavar="[DIR|FILE]", required=False, type=UserPath())
@folder_option
@click.option("--convert", is_flag=True, help="Write the file of the system that spore replaces in our words.")
@json_option
def check(path: Path | None, directory: Path, convert: bool, as_json: bool) -> int:
    """Check a hosts file, or the one in a node's folder.

    Every error at once, each with its line. Exit 2 if the file cannot be used.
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
