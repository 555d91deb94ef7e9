"""Starts real agents with a backup bucket, and inspects the bucket."""

import json
from contextlib import AbstractContextManager
from typing import Any

from node.cli.demo.local_fleet import LocalFleet
from protocol.chunks import digest_of
from tests.support.clusters.agents import GENEROUS_SECONDS, HOSTS, running
from tests.support.servers.buckets import Store

MIB = 1 << 20
ALONE = {"a": {}}
LONG = str(GENEROUS_SECONDS)


def fleet_with(
    store: Store, entry: dict[str, Any], hosts: Any = HOSTS, **more: Any
) -> AbstractContextManager[LocalFleet]:
    return running(hosts, env=store.env, allowed_external_storage=[{"schedule": "live", **entry}], **more)


def bucket_of(fleet: LocalFleet, node: str) -> dict[str, Any]:
    return dict(fleet.ask(node, "status")["external"][0])


def arrived(fleet: LocalFleet, store: Store, url: str, *contents: bytes) -> dict[str, bytes]:
    def found() -> dict[str, bytes]:
        there = store.contents(url)
        return there if {*contents} <= {*there.values()} else {}

    return dict(fleet.until(found, "the bucket has them", GENEROUS_SECONDS))


def readable(store: Store, url: str) -> dict[str, bytes]:
    return {key: content for key, content in store.contents(url).items() if not key.startswith(".spore/")}


def keys_of(store: Store, url: str) -> list[str]:
    return [each["Key"] for each in store.sdk.list_objects_v2(Bucket=url.split("/")[2]).get("Contents", ())]


def has_key(store: Store, url: str, ending: str) -> bool:
    return any(key.endswith(ending) for key in keys_of(store, url))


def has_part(store: Store, url: str, content: bytes) -> bool:
    return has_key(store, url, f"/parts/{digest_of(content)[0].hex()}")


def adopted(fleet: LocalFleet, node: str, source: object) -> list[dict[str, Any]]:
    return list(json.loads(fleet.spore(node, "adopt", str(source), "--json").stdout))
