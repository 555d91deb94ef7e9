"""Builds the hosts file entry of a persistent node that joins without being listed."""

import json
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass
from ipaddress import IPv6Address, ip_address
from typing import Any

from node.base.ipc.requests import are_strings
from protocol.fleet import PORT_DEFAULT

NO_ADDRESS = "none"  # as the value of `--address`: the node only dials out
PORTS_MAX = 16  # offered by a joiner; more nodes than this on one machine state their addresses


@dataclass(frozen=True, slots=True)
class Whereabouts:
    """Where a joiner can be reached, and how fast it may upload.

    `address` is what the user stated. Otherwise `source` is the joiner's own address on the route to the issuer, and
    `ports` are its free ports. `seen_as` is the address from which the issuer received the request.
    """

    address: str = ""
    source: str = ""
    ports: tuple[int, ...] = ()
    laptop: bool = False
    seen_as: str = ""
    limit: str = ""  # a value of `bandwidth_limit`; the issuer validates it with the rest of the hosts file


def whereabouts_of(fields: Mapping[str, Any], seen_as: str) -> Whereabouts:
    """Read these fields of a join request. Raises KeyError, TypeError or ValueError."""
    address, source, limit, ports = (fields[name] for name in ("address", "source", "limit", "ports"))
    if not are_strings((address, source, limit)):
        raise TypeError("address, source or limit")
    if not isinstance(ports, list) or not all(type(port) is int and 1 <= port <= 65535 for port in ports):
        raise ValueError("ports")
    return Whereabouts(address, source, tuple(ports[:PORTS_MAX]), fields["laptop"] is True, seen_as, limit)


def entry_for(joiner: Whereabouts, taken: Collection[str | None], role: str = "") -> str:
    """Return the joiner's entry as YAML. `taken` are the addresses of the listed hosts."""
    limit = f"bandwidth_limit: {json.dumps(joiner.limit)}" if joiner.limit else ""
    stated_role = f"role: {json.dumps(role)}" if role else ""
    return f"{{{', '.join(filter(None, (_location(joiner, taken), stated_role, limit)))}}}"


def _location(joiner: Whereabouts, taken: Collection[str | None]) -> str:
    """Return the setting that says where the joiner listens, or "".

    A joiner whose requests arrive from another address than its own is behind NAT. It gets no address, and dials out.
    """
    if joiner.laptop:
        return "excluded: true"
    if joiner.address not in ("", NO_ADDRESS):
        return f"address: {json.dumps(joiner.address)}"
    port = next((port for port in joiner.ports if f"{joiner.source}:{port}" not in taken), None)
    if port is not None and not joiner.address and _is_same_host(joiner.source, joiner.seen_as):
        return f"address: {json.dumps(f'{joiner.source}:{port}')}"
    return "" if port in (None, PORT_DEFAULT) else f'listen: "0.0.0.0:{port}"'


def _is_same_host(source: str, seen_as: str) -> bool:
    with suppress(ValueError):
        seen = ip_address(seen_as)
        return ip_address(source.strip("[]")) == ((isinstance(seen, IPv6Address) and seen.ipv4_mapped) or seen)
    return False
