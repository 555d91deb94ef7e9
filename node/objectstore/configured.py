"""Completes a bucket URL with its settings from the hosts file."""

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from node.config import ConfigError, load_fleet
from node.objectstore.locations import (
    FILE,
    OPTIONS,
    SCHEMES,
    Location,
    directory_in,
    directory_location,
    read_location,
)
from protocol.fleet import ExternalStorage, Routing
from protocol.placement.prices import Site, bucket_site


def location_of(url: str, directory: Path) -> Location:
    """Parse a path, or a URL with the configured settings of its bucket. Raises ValueError."""
    if root := directory_in(url):
        return directory_location(root)
    host, has_colon, path = url.partition(":")
    if has_colon and host.lower() not in SCHEMES and not path.startswith("//"):
        advice = "mount it, as with sshfs or rclone, or run `spore invite` there; write ./ before a local path"
        raise ValueError(f"{url} names a path on another host, which is not supported; {advice}")
    location = read_location(url)
    with suppress(ConfigError, ValueError):
        fleet = load_fleet(directory)
        for routing in (fleet.routing, *map(fleet.routing_for, fleet.hosts)):
            if (known := with_settings(routing, location)) != location:
                return known
    return location


def with_settings(routing: Routing, location: Location) -> Location:
    known = _storage_of(routing, location)
    return location if known is None else replace(known[0], prefix=location.prefix)


def site_of_bucket(routing: Routing, location: Location) -> Site:
    known = _storage_of(routing, location)
    return bucket_site(str(location), location.endpoint, location.region, known[1].provider if known else "")


def _storage_of(routing: Routing, location: Location) -> tuple[Location, ExternalStorage] | None:
    same = [pair for pair in configured_buckets(routing) if replace(pair[0], prefix="").holds(location)]
    return max(same, key=lambda pair: pair[0].holds(location), default=None)


def configured_buckets(routing: Routing) -> Iterator[tuple[Location, ExternalStorage]]:
    for storage in routing.allowed_external_storage:
        if storage.url:
            yield location_in(storage), storage


def location_in(storage: ExternalStorage) -> Location:
    """Return the location of a bucket's entry in the hosts file. Raises ValueError."""
    if root := directory_in(storage.url):
        return Location(FILE, str(root), profile=storage.profile)
    location = read_location(storage.url, storage.endpoint, storage.region, storage.profile)
    return replace(location, **{name: getattr(storage, name) for name in OPTIONS})
