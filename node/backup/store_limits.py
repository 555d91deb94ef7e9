"""Decides whether an object store can hold a backup, and words the guarantees that are weaker there."""

from node.objectstore.features import Features
from node.objectstore.locations import NEWER, OWN_FOLDER, Location
from node.objectstore.values import BucketUnusableError
from protocol.effects import Report
from protocol.log_events import LogEvent

OFFLINE_CLASSES = {"s3": ("GLACIER", "DEEP_ARCHIVE"), "az": ("ARCHIVE",)}  # their objects must be restored to be read
NO_CONDITIONS = f"ignores conditions on writes: each file is also stored under {OWN_FOLDER}/versions/; do not expire it"
NO_COPIES = (
    "cannot copy objects: "
    f"a new version of a file above 16 MiB is stored under {OWN_FOLDER}/{NEWER}/, where `spore adopt` finds it"
)
NO_UPLOAD_LISTING = (
    "does not list unfinished uploads: an interrupted upload starts again, and only a lifecycle rule deletes its parts"
)


def require_readable(location: Location) -> None:
    if location.storage_class.upper() in OFFLINE_CLASSES.get(location.scheme, ()):
        why = f"objects of the storage class {location.storage_class} cannot be read back; choose another storage_class"
        raise BucketUnusableError(f"{location} cannot hold a backup: {why}")


def require_metadata(location: Location, features: Features) -> None:
    if not features.metadata:
        why = "the store keeps no object metadata; use another store, or `spore transfer`"
        raise BucketUnusableError(f"{location} cannot hold a backup: {why}")


def weaknesses(url: str, features: Features) -> list[Report]:
    warnings: list[tuple[bool, LogEvent, str]] = [
        (features.conditions, "external_unconditional", NO_CONDITIONS),
        (features.copies, "external_limited", NO_COPIES),
        (features.upload_listing, "external_limited", NO_UPLOAD_LISTING),
    ]
    return [Report("warning", event, f"{url} {text}") for has_feature, event, text in warnings if not has_feature]
