"""Decides what a starting node does with a journal in its root that its manifest does not cover."""

from dataclasses import dataclass, replace
from enum import Enum, auto

from protocol.clock import stamp_ms
from protocol.retention.versions.rules import TOMBSTONE_MS
from protocol.values import Hlc, NodeId, Record, State


class Treatment(Enum):
    IMPORT = auto()
    KEEP = auto()  # with its content, until the cluster lists that content or a user adopts it
    IGNORE = auto()  # it belongs to another node on this root


@dataclass(frozen=True, slots=True)
class Importer:
    node: NodeId
    cluster: str
    others: frozenset[NodeId]  # the other nodes that the hosts file or the manifest lists
    is_root_shared: bool
    is_founder: bool  # it has created its cluster, and has never joined one
    is_empty: bool  # neither its manifest nor its own journals have any data
    now_ms: int

    def treats_own(self, last_hlc: Hlc) -> Treatment:
        """Judge a journal that this node wrote since it last joined. Peers may have deleted data after `last_hlc`."""
        has_missed_deletions = self.now_ms - stamp_ms(last_hlc) > TOMBSTONE_MS
        is_alone = self.is_founder and not self.others
        return Treatment.KEEP if has_missed_deletions and not is_alone else Treatment.IMPORT

    def treats_other(self, writer: NodeId, cluster: str) -> Treatment:
        """Judge any other journal. Only a new cluster has no deletions to undo, and no runs to displace."""
        may_be_peer = writer != self.node and cluster in (self.cluster, "")
        if may_be_peer and writer in self.others:
            return Treatment.IGNORE
        if self.is_founder and self.is_empty:
            return Treatment.IMPORT
        return Treatment.IGNORE if may_be_peer and self.is_root_shared else Treatment.KEEP


def in_new_cluster(record: Record, founder: NodeId) -> Record:
    """Make the founder the author of an old tombstone. Peers refuse one from an unknown node, and never catch up."""
    return record if record.state is State.LIVE else replace(record, origin=founder)
