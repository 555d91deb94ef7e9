"""Parses the addresses that `spore join` takes from its options and the environment."""

from collections.abc import Mapping

from node.agent.enrollment.host_entry import NO_ADDRESS, Whereabouts
from node.base.ipc.errors import EXIT_USAGE, CommandError
from node.config.errors import BadValueError
from node.config.values import read_address, read_node
from protocol.fleet import split_address


def read_whereabouts(address: str | None, laptop: bool, env: Mapping[str, str]) -> Whereabouts:
    """Return what the user stated about this machine's address. Raises CommandError."""
    stated, listen = address or env.get("SPORE_ADVERTISE", "").strip(), env.get("SPORE_LISTEN", "").strip()
    try:
        ports = (split_address(read_address(listen, binds=True))[1],) if listen else ()
        return Whereabouts(stated if stated in ("", NO_ADDRESS) else read_address(stated), ports=ports, laptop=laptop)
    except BadValueError as error:
        raise CommandError(f"{error.message}. {error.suggestion}", EXIT_USAGE) from error


def read_issuer(word: str | None) -> list[tuple[str, str]]:
    """Parse `--issuer NAME=HOST:PORT`. Raises CommandError."""
    if word is None:
        return []
    name, _, address = word.partition("=")
    try:
        return [(read_node(name), read_address(address))]
    except BadValueError as error:
        raise CommandError(f"--issuer: {error.message}; write NAME=HOST:PORT", EXIT_USAGE) from error
