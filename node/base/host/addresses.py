"""Finds the address and the ports at which other machines may reach this one. No packet is sent."""

import socket
from contextlib import suppress


def source_address(host: str) -> str:
    """Return this machine's address on the route to `host`, in brackets if it is IPv6, or "" if there is no route."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with suppress(OSError, ValueError), socket.socket(family, socket.SOCK_DGRAM) as sock:
        sock.connect((host, 9))
        own = str(sock.getsockname()[0])
        return f"[{own}]" if family == socket.AF_INET6 else own
    return ""


def is_free_port(port: int) -> bool:
    """Whether a server could listen on a TCP port on every interface."""
    with suppress(OSError), socket.socket() as sock:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        sock.bind(("", port))
        return True
    return False


def short_host_name() -> str:
    """Return this host's name without its domain."""
    return socket.gethostname().partition(".")[0]
