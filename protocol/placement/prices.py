"""Computes egress costs from the prices in the hosts file.

Providers bill outgoing traffic, so the sender's price applies; traffic within one region of one provider is free. A
price is per 10^9 bytes, in any single currency.
"""

from collections.abc import Mapping
from typing import NamedTuple

from protocol.fleet import Fleet, Host

GIGABYTE = 10**9
PROVIDER_OF_SCHEME: Mapping[str, str] = {"s3": "aws", "gs": "gcp", "az": "azure"}


class Site(NamedTuple):
    """The location of a node or bucket. A field is empty if unknown."""

    provider: str = ""  # the key into the hosts file's `egress_prices`
    region: str = ""  # the provider's name for the region


ELSEWHERE = Site()  # an unknown destination, to which the sender's full price applies


def site_of(host: Host) -> Site:
    return Site(host.provider or "", host.region or "")


def bucket_site(url: str, endpoint: str = "", region: str = "", provider: str = "") -> Site:
    """Return a bucket's site. With a custom endpoint, the provider is unknown unless it is configured."""
    if not provider and not endpoint:
        scheme, _, _ = url.partition("://")
        provider = PROVIDER_OF_SCHEME.get(scheme, "")
    return Site(provider, region)


def price(fleet: Fleet, host: Host, to: Site = ELSEWHERE) -> float | None:
    """Return the price per gigabyte from a host to a site, or None if the hosts file has none."""
    site = site_of(host)
    if host.egress_price is not None and not _is_same_region(site, to):
        return host.egress_price
    return price_from(fleet, site, to)


def price_from(fleet: Fleet, site: Site, to: Site = ELSEWHERE) -> float | None:
    """Return the price per gigabyte from one site to another, as when a bucket is read."""
    if _is_same_region(site, to):
        return 0.0
    by_provider = dict(fleet.routing.egress_prices)
    return by_provider.get(site.provider)


def cost(size_bytes: int, per_gigabyte: float | None) -> float | None:
    """Return the cost of a transfer, or None if its price is unknown."""
    return None if per_gigabyte is None else size_bytes * per_gigabyte / GIGABYTE


def money(amount: float) -> str:
    """Format an amount with two decimals, but never as 0.00 if it is positive."""
    return "less than 0.01" if 0 < amount < 0.005 else f"{amount:,.2f}"


def _is_same_region(site: Site, to: Site) -> bool:
    return site == to and site.provider != "" and site.region != ""
