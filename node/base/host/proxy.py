"""Reads the proxy settings of the environment. A proxy's credentials never appear in an error."""

import base64
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from ipaddress import ip_address, ip_network
from urllib.parse import unquote, urlsplit


@dataclass(frozen=True, slots=True)
class Proxy:
    scheme: str
    host: str
    port: int
    headers: dict[str, str] = field(repr=False)


def proxy_url(env: Mapping[str, str], scheme: str, host: str, port: int) -> str:
    """Return the proxy's URL or "". NO_PROXY lists domains, with or without a port, and networks such as 10.0.0.0/8."""
    proxy = env.get(f"{scheme}_proxy") or env.get(f"{scheme.upper()}_PROXY", "")
    spared = (env.get("no_proxy") or env.get("NO_PROXY", "")).lower().replace(" ", "").split(",")
    for name in filter(None, spared if proxy else ()):
        suffix = f".{name.lstrip('*.')}"
        if name == "*" or f".{host}".endswith(suffix) or f".{host}:{port}".endswith(suffix):
            return ""
        with suppress(ValueError):
            if ip_address(host) in ip_network(name, strict=False):
                return ""
    return proxy


def parse_proxy(url: str) -> Proxy:
    """Parse `[SCHEME://][USER:PASSWORD@]HOST[:PORT]`. Raises ValueError."""
    scheme, rest = url.split("://", 1) if "://" in url else ("http", url)
    login, _, address = rest.rpartition("@")  # urlsplit would take a part of a password with "/" for the port
    headers = {}
    if login:
        pair = unquote(login if ":" in login else f"{login}:")
        headers["Proxy-Authorization"] = f"Basic {base64.b64encode(pair.encode()).decode()}"
    try:
        parts = urlsplit(f"//{address}")
        return Proxy(scheme.lower(), parts.hostname or "", parts.port or 80, headers)
    except ValueError:
        raise ValueError("the proxy's URL is not of the form http://HOST:PORT") from None
