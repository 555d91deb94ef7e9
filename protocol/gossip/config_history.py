"""Decides which published version of the hosts file is in force. The driver signs, verifies and installs versions.

Any issuer may change the hosts file, even during a partition, and all nodes must choose one version without a leader.

Each version names its parent and has the next number. The version with the highest (number, time, id) is current, so
nodes that know the same versions choose the same one, in any order of arrival. Two issuers that change the same parent
create a fork. The longer branch wins, or else the later one, and the issuer of the other branch reports its loss.

    spore/config/SLOT/ISSUER    a version, in the slot of its number; a later version reuses the slot
    spore/config/again/ISSUER   the current version again, if no valid copy of it was left in the manifest
"""

import json
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any

from protocol.config_hash import text_digest
from protocol.gossip.documents import CONFIGS
from protocol.values import NodeId

VERSIONS_KEPT = 64  # slots; reusing their names bounds the history without deleting records
ID_CHARACTERS = 32  # 128 bits of the hash
ID_PREFIX_MIN = 4  # the fewest characters of an id by which a user can name a version
_FIELDS = {"number": int, "parent": str, "issuer": str, "at": int, "note": str, "text": str, "joined": str}


@dataclass(frozen=True, slots=True)
class ConfigVersion:
    """One published hosts file.

    A version without a note is no change: it records a file that was in force, so that a rollback can restore it.
    """

    number: int  # one more than the parent's number
    parent: str  # the id of the version that it changes; empty for the first
    issuer: NodeId  # the node that signed it
    at: int  # when it was published, in Unix seconds
    note: str  # a description of the change
    text: str = field(repr=False)  # the whole hosts file
    joined: NodeId = ""  # the node whose join caused it, if any
    id: str = field(init=False, default="")  # the hash of the other fields

    def __post_init__(self) -> None:
        canonical = json.dumps(self.payload(), sort_keys=True)
        object.__setattr__(self, "id", text_digest(canonical)[:ID_CHARACTERS])

    def payload(self) -> dict[str, Any]:
        """Return the fields that an issuer signs."""
        return {name: getattr(self, name) for name in _FIELDS}

    @property
    def rank(self) -> tuple[int, int, str]:
        return self.number, self.at, self.id

    @property
    def slot(self) -> str:
        """The name under which its issuer publishes it."""
        return f"{CONFIGS}/{self.number % VERSIONS_KEPT}/{self.issuer}"


def version_of(payload: object) -> ConfigVersion | None:
    """Return the version with these fields, or None if they are malformed. Fields of later releases are ignored."""
    if not isinstance(payload, dict) or any(type(payload.get(name)) is not kind for name, kind in _FIELDS.items()):
        return None
    return ConfigVersion(**{name: payload[name] for name in _FIELDS})


def spare_slot(issuer: NodeId) -> str:
    """Return the name under which an issuer publishes the current version again."""
    return f"{CONFIGS}/again/{issuer}"


class ConfigHistory:
    """The versions that one node knows: the verified ones in its manifest, and the one that it installed last.

    The installed version counts even without records, so a node never returns to an older one.
    """

    def __init__(self, published: Iterable[ConfigVersion] = (), installed: ConfigVersion | None = None) -> None:
        self._by_id = {version.id: version for version in published}
        self._published = frozenset(self._by_id)  # the ids of the versions in the manifest
        self.installed = installed  # the version that this node installed last
        if installed is not None:
            self._by_id[installed.id] = installed
        self.versions = sorted(self._by_id.values(), key=lambda version: version.rank, reverse=True)  # best first
        self.current = self.versions[0] if self.versions else None  # the version in force
        self._chain = {version.number: version for version in self._ancestry()}  # `current` and its ancestors

    def _ancestry(self) -> Iterator[ConfigVersion]:
        version = self.current
        while version is not None:  # an id covers the parent's id, so there are no cycles
            yield version
            version = self._by_id.get(version.parent)

    def to_install(self) -> ConfigVersion | None:
        """Return the current version unless it is installed. Installing each one once preserves later local edits."""
        return None if self.current == self.installed else self.current

    def to_publish_again(self) -> ConfigVersion | None:
        """Return the current version if its records were overwritten or cleared, or a retired CA signed them."""
        return None if self.current is None or self.current.id in self._published else self.current

    def successor(self, issuer: NodeId, at: int, note: str, text: str, joined: NodeId = "") -> ConfigVersion:
        """Return a new version that follows the current one."""
        if self.current is None:
            return ConfigVersion(1, "", issuer, at, note, text, joined)
        return ConfigVersion(self.current.number + 1, self.current.id, issuer, at, note, text, joined)

    def winner_over(self, version: ConfigVersion) -> ConfigVersion | None:
        """Return the current version's ancestor that has this one's number, if that is another version."""
        winner = self._chain.get(version.number)
        return None if winner == version else winner

    def lost_changes(self, issuer: NodeId) -> list[ConfigVersion]:
        """Return an issuer's changes that lost, newest first. Its next change that is in force acknowledges them."""
        own = [version for version in self.versions if version.issuer == issuer and version.note and not version.joined]
        in_force = max((version.number for version in own if self._chain.get(version.number) == version), default=0)
        return [version for version in own if version.number > in_force and self.winner_over(version)]

    def lost_joins(self, issuer: NodeId) -> list[ConfigVersion]:
        """Return the versions that lost in which an issuer added a node, unless the node has been added since."""
        added = {version.joined: number for number, version in sorted(self._chain.items())}
        own = (version for version in self.versions if version.issuer == issuer and version.joined)
        return [
            version for version in own if self.winner_over(version) and added.get(version.joined, 0) < version.number
        ]

    def find(self, word: str) -> ConfigVersion | None:
        """Return the version with this number, preferring one that did not lose, or the one with this id prefix."""
        numbered = [version for version in self.versions if str(version.number) == word]
        if numbered:
            return self._chain.get(numbered[0].number, numbered[0])
        named = [version for version in self.versions if len(word) >= ID_PREFIX_MIN and version.id.startswith(word)]
        return named[0] if len(named) == 1 else None
