"""A bucket as a user names it, with what the hosts file knows of it."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from node.config import ConfigError, load_fleet
from node.objectstore.locations import Location, read_location
from node.transfer.permissions import with_settings


def location_of(url: str, directory: Path) -> Location:
    """With the endpoint, region and profile of an entry for this bucket. Raises ValueError with a sentence."""
    location = read_location(url)
    with suppress(ConfigError, ValueError):
        fleet = load_fleet(directory)
        for routing in (fleet.routing, *map(fleet.routing_for, fleet.hosts)):
            if (known := with_settings(routing, location)) != location:
                return known
    return location
