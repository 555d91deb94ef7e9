"""`spore invite`: print the command that adds a machine."""

import sys
from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource

from node.base.ipc.client import ask
from node.base.render.text import counted, in_time, print_result, print_to_stderr
from node.cli.cmd.token import new_token, terms_options
from node.cli.options import command
from node.commands.workflows.hints import dir_option
from protocol import shell
lazy from node.agent.enrollment.installer import Bundle, install_command, newest_bundles, template_variable
lazy from node.agent.enrollment.invitations import join_command
lazy from node.base.host.release import release_name
lazy from node.commands.workflows.bundle_build import build_bundle
lazy from node.commands.workflows.errors import usage_errors
lazy from node.commands.workflows.home_warnings import disk_warnings, read_warnings
lazy from node.commands.workflows.rate_choice import check_invited, limit_setting, limit_there
lazy from node.commands.workflows.ssh_invitation import open_tunnel, parse_destination
lazy from node.config.tunnel_routes import is_private
lazy from node.peers.pki.tokens import parse_token
lazy from protocol.fleet import BANDWIDTH_VARIABLE
lazy from protocol.names import InvalidNameError, check_node

BUILD = ("spore", "invite", "--build")


# JSON: InstallingInvitation
# JSON with `--close`: list[SshTunnel]
@command(
    "spore invite",
    "spore invite --node gpu-4 --limit none",
    "spore invite --ssh root@203.0.113.7:2222 --guest --write 'run7/*'",
)
@click.option("--node", "name", metavar="NAME", help="The new node's name (default: from its hostname).")
@click.option("--limit", metavar="RATE", help="The new node's upload limit: 50 (MB/s), '1 Gbit/s' or none.")
@click.option(
    "--build",
    metavar="MACHINE",
    type=click.Choice(["x86_64", "aarch64"]),
    help="Invite nobody, but build the bundle for x86_64 or aarch64.",
)
@click.option("--ssh", "hosts", metavar="HOST", multiple=True, help="Keep a tunnel to this machine (repeatable).")
@click.option("--tunnel-port", metavar="PORT", type=click.IntRange(1, 65535), help="The tunnel's port on that machine.")
@click.option("--close", metavar="HOST", help="Invite nobody, but end the tunnel to this machine.")
@terms_options
def invite(
    name: str | None,
    limit: str | None,
    build: str | None,
    hosts: tuple[str, ...],
    tunnel_port: int | None,
    close: str | None,
    directory: Path,
    as_json: bool,
    **terms: Any,
) -> None:
    """Print the command that adds a machine to the cluster.

    Run this on an issuer, and the printed command on the new machine. It joins the cluster, adds a persistent node to
    the hosts file of all nodes, and starts the agent. If the issuer has a bundle, the command first installs
    spore, and words after it are a spore command to run next, such as `run --name run7 --dir outputs -- ./train.sh`.
    Standard error then has the same command in base64, as SPORE_INVITE for templates. Both contain the token.

    With --ssh, a machine that cannot dial this node reaches it through an SSH tunnel. The agent maintains the tunnel,
    and `spore status` shows it. HOST is `[USER@]HOST[:PORT]`, or a quoted command such as `ssh -p 2222 -i KEY gpu`.
    """
    if sum(map(bool, (build, close, hosts))) > 1 or (tunnel_port and not hosts):
        raise click.UsageError("use only one of --build, --ssh and --close, and --tunnel-port only with --ssh")
    if close:
        host = parse_destination(close).name
        print_result(ask(directory, "close_ssh_tunnel", host=host), as_json, f"the tunnel to {host} is closed")
        return
    if build:
        with usage_errors(writing=directory):
            build_bundle(directory, build)
        return
    with usage_errors(InvalidNameError):
        node = check_node(name) if name else ""
    rate = limit_setting(limit)
    check_invited(directory, node, rate)
    if hosts and click.get_current_context().get_parameter_source("uses") is ParameterSource.DEFAULT:
        terms["uses"] = len(hosts)
    facts = new_token(directory, **terms, tunnel_port=_open_tunnels(directory, hosts, tunnel_port or 0))
    variables = {"SPORE_NODE": node} if node else {}
    if rate and facts["ephemeral"]:
        # An ephemeral node has no entry in the hosts file, so it gets its limit from a variable.
        megabytes = variables[BANDWIDTH_VARIABLE] = rate.removesuffix(" MB/s")
        join_limit, line = "", f"{BANDWIDTH_VARIABLE}={megabytes} {join_command(facts['token'], node)}"
    else:
        join_limit, line = rate, join_command(facts["token"], node, rate)
    with usage_errors(writing=directory):
        bundles = newest_bundles(directory)
        installing = install_command(bundles, facts["token"], variables, join_limit) if bundles else None
    print_result({**facts, "command": line, "install_command": installing}, as_json, installing or line)
    if not as_json:
        if sys.stdout.isatty():
            _print_advice(bundles, facts["uses"], terms["ttl"])
        if message := limit_there(directory, node, rate):
            print(message, file=sys.stderr)
        _print_alternatives(directory, installing, variables, facts["ephemeral"])
    _warn_of_other_versions(bundles)
    _warn_of_home(directory, facts, as_json)


def _open_tunnels(directory: Path, hosts: tuple[str, ...], port: int) -> int:
    """Return this node's port on all the machines, or 0 if there are none."""
    for destination in list(map(parse_destination, hosts)):
        port = open_tunnel(directory, destination, port)
        closing = shell.command("spore", "invite", "--close", destination.name, *dir_option(directory))
        print(f"the agent keeps a tunnel to {destination.name} open; `{closing}` ends it", file=sys.stderr)
    return port


def _warn_of_home(directory: Path, facts: dict[str, Any], as_json: bool) -> None:
    token = parse_token(facts["token"])
    if is_private(token.addresses[0]) and not (token.is_tunneled or as_json):
        advice = "for a machine outside this network, add `--ssh HOST`"
        print(f"{token.addresses[0]} is a private address; {advice}", file=sys.stderr)
    unmatched = read_warnings(directory, facts["guest"]["read"]) if facts["guest"] else ()
    for warning in (*disk_warnings(directory, token.issuer), *unmatched):
        print_to_stderr(warning)


def _print_alternatives(directory: Path, installing: str | None, variables: dict[str, str], ephemeral: bool) -> None:
    """Print the installing line for templates, or say how to do without that line and how to get it."""
    if installing:
        print(f"for a RunPod or Vast.ai template, the same line is:\n{template_variable(installing)}", file=sys.stderr)
        return
    if ephemeral:
        settings = "".join(f" {name}={value}" for name, value in variables.items())
        run = f"env SPORE_TOKEN=spore1-…{settings} spore run --name NAME --dir DIR -- COMMAND"
        print(f"to join and train with one command, use this token in `{run}`", file=sys.stderr)
    build = shell.command(*BUILD, "x86_64", *dir_option(directory))
    print(f"for a line that also installs spore, first run `{build}`", file=sys.stderr)


def _print_advice(bundles: list[Bundle], uses: int, ttl_seconds: float) -> None:
    where = f"run this within {in_time(ttl_seconds)} on {counted(uses, 'machine')}"
    if bundles:
        types = " or ".join(bundle.machine for bundle in bundles)
        advice = f"{where} with Linux on {types}; to train there, append `run --name NAME --dir DIR -- COMMAND`"
    else:
        advice = f"{where} on which spore is installed"
    print(advice, file=sys.stderr)


def _warn_of_other_versions(bundles: list[Bundle]) -> None:
    version = release_name().partition("-")[0]
    for bundle in bundles:
        if bundle.version != version:
            build = f"`{shell.command(*BUILD, bundle.machine)}` builds a new one"
            print(f"warning: the bundle has spore {bundle.version}, and this is {version}; {build}", file=sys.stderr)
