"""Computes egress costs from the prices in the hosts file.

Providers bill outgoing traffic, so the sender's price applies; traffic within one region of one provider is free. A
price is per 10^9 bytes, in any single currency.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from protocol.fleet import Fleet, Host

GIGABYTE = 10**9
PROVIDER_OF_SCHEME: Mapping[str, str] = {"s3": "aws", "gs": "gcp", "az": "azure"}


class Site(NamedTuple):
    """The location of a node or bucket. A field is empty if unknown."""

    provider: str = ""
    region: str = ""


ELSEWHERE = Site()


def site_of(host: Host) -> Site:
    return Site(host.provider or "", host.region or "")


def bucket_site(url: str, endpoint: str = "", region: str = "", provider: str = "") -> Site:
    """Return a bucket's site. With a custom endpoint, the provider is unknown unless it is configured."""
    return Site(provider or ("" if endpoint else PROVIDER_OF_SCHEME.get(url.partition("://")[0], "")), region)


def price(fleet: Fleet, host: Host, to: Site = ELSEWHERE) -> float | None:
    """Return the price per gigabyte from a host to a site, or None if the hosts file has none."""
    if host.egress_price is not None and not _is_within(site_of(host), to):
        return host.egress_price
    return price_from(fleet, site_of(host), to)


def price_from(fleet: Fleet, site: Site, to: Site = ELSEWHERE) -> float | None:
    """Return the price per gigabyte from one site to another, as when a bucket is read."""
    return 0.0 if _is_within(site, to) else dict(fleet.routing.egress_prices).get(site.provider)


def cost(size_bytes: int, per_gigabyte: float | None) -> float | None:
    return None if per_gigabyte is None else size_bytes * per_gigabyte / GIGABYTE


def money(amount: float) -> str:
    """Format an amount with two decimals, but never as 0.00 if it is positive."""
    return "less than 0.01" if 0 < amount < 0.005 else f"{amount:,.2f}"


def _is_within(site: Site, to: Site) -> bool:
    return site == to and all(site)
