"""Commands for certificates: renew, rotate, issuer."""

from __future__ import annotations

import sys
import time
from contextlib import suppress
from pathlib import Path

import click

from node.cli.options import folder_option, json_option
from node.ipc.client import Client
from node.ipc.errors import EXIT_NOT_ACHIEVED, EXIT_USAGE, CommandError
from node.render.text import plain, print_json
from protocol.errors import code_of


@click.command()
@folder_option
@json_option
def renew(directory: Path, as_json: bool) -> None:
    """Renew this node's certificate now.

    Agents renew their certificates automatically after two thirds of their lifetime. Use this command while rotating
    the certificate authority.
    """
    with Client(directory) as client:
        facts = client.ask("renew")
    if as_json:
        print_json(facts)
    else:
        until = time.strftime("%Y-%m-%d", time.gmtime(facts["not_after"]))
        print(f"{plain(facts['node'])} has a certificate until {until}, signed by CA {facts['certificate'][:16]}…")


@click.command()
@click.argument("node")
@folder_option
@json_option
def issuer(node: str, directory: Path, as_json: bool) -> None:
    """Make another node a certificate issuer.

    Run this on an issuer. It sends the key of the certificate authority to NODE, which must be running and have
    `issuer: true` in the hosts file.
    """
    from node.config import HOSTS_FILE_NAME, ConfigError, load_fleet
    from node.pki.identity import Identity, IdentityError
    from node.pki.issuer_client import IssuerRequestError
    from node.pki.second_issuer import send_key

    try:
        host = load_fleet(directory / HOSTS_FILE_NAME).host(node)
        if not host.issuer or not host.dial_address:
            raise CommandError(
                f"{node} needs `issuer: true` and an address in {directory / HOSTS_FILE_NAME}", EXIT_USAGE
            )
        send_key(Identity.load(directory, now=time.time()), node, host.dial_address, clock=time.time)
    except (ConfigError, IdentityError) as error:
        raise CommandError(str(error), EXIT_USAGE) from error
    except (IssuerRequestError, OSError) as error:
        raise CommandError(
            f"cannot send the CA key to {node}: {error}", EXIT_NOT_ACHIEVED, code=code_of(error)
        ) from error
    if as_json:
        print_json({"node": node, "issuer": True})
    else:
        print(f"{plain(node)} can issue certificates now")


@click.command()
@click.argument("step", type=click.Choice(["begin", "switch", "end"]), required=False)
@folder_option
@json_option
def rotate(step: str | None, directory: Path, as_json: bool) -> None:
    """Replace the certificate authority, one step at a time.

    Run this on an issuer. Without a step, it shows the state of the rotation. After each step, run `spore renew` on
    this node and then on every other node.
    """
    from node.pki.identity import Identity, IdentityError
    from node.pki.rotation import STEPS, state

    late = _behind(directory)
    try:
        identity = STEPS[step](directory, now=time.time()) if step else Identity.load(directory, now=time.time())
    except IdentityError as error:
        raise CommandError(str(error), EXIT_USAGE) from error
    except OSError as error:
        raise CommandError(
            f"{directory} cannot be written ({error.strerror or error}); run this as the agent's user", EXIT_USAGE
        ) from error
    facts = state(identity)
    if as_json:
        print_json(facts)
        return
    if step and (others := _other_issuers(directory, identity.node)):
        print(
            f"{plain(', '.join(others))} would keep signing with the old key and split the cluster: remove their "
            "`issuer: true` from every node's hosts file before any node renews; after `end`, restore it and run "
            "`spore issuer NODE`",
            file=sys.stderr,
        )
    if late:
        then = (
            "nodes that are now rejected must rejoin"
            if step
            else "run it there before the next step, or they must rejoin"
        )
        print(f"{plain(', '.join(late))} did not run `spore renew` after the last step: {then}", file=sys.stderr)
    print(f"signing CA: {identity.ca_pin[:16]}…; trusted CAs: {len(identity.authorities)}")
    if step:
        print("run `spore renew` here, then on every other node; then run the next step")


def _other_issuers(directory: Path, node: str) -> list[str]:
    from node.config import HOSTS_FILE_NAME, ConfigError, load_fleet

    with suppress(ConfigError, OSError):
        hosts = load_fleet(directory / HOSTS_FILE_NAME).hosts
        return sorted(name for name, host in hosts.items() if host.issuer and name != node)
    return []


def _behind(directory: Path) -> list[str]:
    """Return the nodes that have not renewed since the last step, or nothing if the local agent cannot be asked."""
    from node.pki.identity import Identity, IdentityError
    from node.pki.rotation import behind

    with suppress(CommandError, IdentityError, OSError), Client(directory) as client:
        rows = [row for row in client.ask("peers") if row["state"] != "removed"]
        return behind(
            Identity.load(directory, now=time.time()), {row["node"]: row.get("authorities", "") for row in rows}
        )
    return []
