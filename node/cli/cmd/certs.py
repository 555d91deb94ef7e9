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


@click.command()
@folder_option
@json_option
def renew(directory: Path, as_json: bool) -> None:
    """Get the next certificate now.

    Certificates are renewed by themselves at two thirds of their life; this is for a roll-over of the authority.
    """
    with Client(directory) as client:
        facts = client.ask("renew")
    if as_json:
        print_json(facts)
    else:
        until = time.strftime("%Y-%m-%d", time.gmtime(facts["not_after"]))
        print(f"{plain(facts['node'])} has a certificate until {until}, of the authority {facts['certificate'][:16]}…")


@click.command()
@click.argument("node")
@folder_option
@json_option
def issuer(node: str, directory: Path, as_json: bool) -> None:
    """Make another node an issuer, too.

    On an issuer: sends the cluster's key to NODE, which runs and is marked `issuer: true` in the hosts file.
    """
    from node.config import HOSTS_FILE_NAME, ConfigError, load_fleet
    from node.pki.identity import Identity, IdentityError
    from node.pki.issuer_client import IssuerRequestError
    from node.pki.second_issuer import send_key

    try:
        host = load_fleet(directory / HOSTS_FILE_NAME).host(node)
        if not host.issuer or not host.dial_address:
            marks = "`issuer: true` and an address"
            raise CommandError(
                f"{node} needs {marks} in {directory / HOSTS_FILE_NAME}: others ask it there", EXIT_USAGE
            )
        send_key(Identity.load(directory, now=time.time()), node, host.dial_address, clock=time.time)
    except (ConfigError, IdentityError) as error:
        raise CommandError(str(error), EXIT_USAGE) from error
    except (IssuerRequestError, OSError) as error:
        raise CommandError(f"{node} has not got the key: {error}", EXIT_NOT_ACHIEVED) from error
    if as_json:
        print_json({"node": node, "issuer": True})
    else:
        print(f"{plain(node)} can issue certificates now")


@click.command()
@click.argument("step", type=click.Choice(["begin", "switch", "end"]), required=False)
@folder_option
@json_option
def rotate(step: str | None, directory: Path, as_json: bool) -> None:
    """Replace the cluster's authority, a step at a time.

    On an issuer; without a step, it says where things are. After each step every node renews, this one first: see
    `spore renew`.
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
            f"{plain(', '.join(others))} would go on signing with the old key and split the cluster: take their "
            "`issuer: true` out of every node's hosts file before anybody renews; after `end`, mark them again and run "
            "`spore issuer NODE`",
            file=sys.stderr,
        )
    if late:
        then = "those that are refused now join anew" if step else "do it there before the next step, or they join anew"
        print(f"{plain(', '.join(late))} did not run `spore renew` after the last step: {then}", file=sys.stderr)
    print(f"signs: {identity.ca_pin[:16]}…; trusted: {len(identity.authorities)}")
    if step:
        print("now `spore renew` here, then on every other node; then the next step")


def _other_issuers(directory: Path, node: str) -> list[str]:
    from node.config import HOSTS_FILE_NAME, ConfigError, load_fleet

    with suppress(ConfigError, OSError):
        hosts = load_fleet(directory / HOSTS_FILE_NAME).hosts
        return sorted(name for name, host in hosts.items() if host.issuer and name != node)
    return []


def _behind(directory: Path) -> list[str]:
    """Who has missed the last step, as far as an agent here knows."""
    from node.pki.identity import Identity, IdentityError
    from node.pki.rotation import behind

    with suppress(CommandError, IdentityError, OSError), Client(directory) as client:
        rows = [row for row in client.ask("peers") if row["state"] != "removed"]
        return behind(
            Identity.load(directory, now=time.time()), {row["node"]: row.get("authorities", "") for row in rows}
        )
    return []
