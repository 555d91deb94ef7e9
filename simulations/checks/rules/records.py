"""Rules for new versions and tombstones."""

from protocol.clock import SCANNED_MAX
from protocol.values import RENAMED_MARK, SPACE_MARK, TORN_MARK, Digest, NodeId, Record
from simulations.checks import retention
from simulations.checks.failures import Failure
from simulations.checks.oracle import Oracle


def logging(oracle: Oracle, node: NodeId, record: Record) -> None:
    """Check that a new version sorts after every version of its name that the node knows, regardless of clocks."""
    versions = oracle.disks[node].catalog.versions(record.name)
    adopted = (record.hlc, record.origin) in oracle.salvaged  # it keeps its stamp
    if not adopted and record.hlc >= SCANNED_MAX and versions and versions[0].order > record.order:
        oracle.violation(
            f"{node} gave a new version of {record.name} an older timestamp than the previous one",
            Failure.WRONG_CONTENT,
        )


def published_file_found(oracle: Oracle, node: NodeId, name: str, digest: Digest) -> None:
    """A node must not ingest an old replica that it published itself as a user's new version."""
    versions = oracle.disks[node].catalog.versions(name)
    if versions and versions[0].digest != digest:
        oracle.violation(f"{node} ingests its own replica of {name} as a new version", Failure.WRONG_CONTENT)


def recording(oracle: Oracle, record: Record) -> None:
    """Check a record that has reached a disk, before the oracle notes it."""
    known = oracle.records.get(record.key)
    if known is None and RENAMED_MARK in record.meta:
        _deleting_temporary(oracle, record)
    elif known is None and SPACE_MARK in record.meta and (copies := _torn_copies_of(oracle, record)):
        _retiring_torn_copy(oracle, record, copies[-1])
    elif known is None and SPACE_MARK in record.meta:
        _making_space(oracle, record)
    elif known is not None and known.digest != record.digest:
        oracle.violation(
            f"{record.origin} used the timestamp {record.hlc} for two contents of {record.name}",
            Failure.WRONG_CONTENT,
        )


def _deleting_temporary(oracle: Oracle, tombstone: Record) -> None:
    """Check that a user renamed this file, and that the final name has made each deleted version durable."""
    if (tombstone.origin, tombstone.name) in oracle.awaited_names:
        oracle.violation(f"{tombstone.name} was deleted as temporary after it was acknowledged", Failure.LOSS)
    finals = oracle.by_name.get(oracle.renamed.get(tombstone.name, ""), {}).values()
    durable = {final.digest for final in finals if oracle.kept(final) >= oracle.needed(final)}
    for version in oracle.by_name[tombstone.name].values():
        is_deleted = version.origin == tombstone.origin and version.order < tombstone.order
        if is_deleted and version.size and version.digest not in durable and not oracle.superseded(version):
            oracle.violation(f"{version.name} was deleted as temporary without a durable final name", Failure.LOSS)


def _torn_copies_of(oracle: Oracle, tombstone: Record) -> list[Record]:
    versions = oracle.by_name.get(tombstone.name, {}).values()
    return [version for version in versions if TORN_MARK in version.meta and tombstone.deletes(version.digest)]


def _retiring_torn_copy(oracle: Oracle, tombstone: Record, copy: Record) -> None:
    """Check that the same store wrote a later whole version, and that it is durable."""
    store = oracle.written_on(copy)
    versions = oracle.by_name.get(copy.conflict_of, {}).values()
    whole = [each for each in versions if each.size and each.order > copy.order and oracle.written_on(each) is store]
    if not any(oracle.copies(each) >= oracle.needed(each) for each in whole):
        oracle.violation(f"{tombstone.origin} retired {copy.name} without a durable whole version", Failure.LOSS)


def _making_space(oracle: Oracle, tombstone: Record) -> None:
    """Check that a checkpoint dropped for space was deleted by its trainer and has enough durable successors."""
    for record in [r for r in oracle.by_name[tombstone.name].values() if tombstone.deletes(r.digest)][-1:]:
        store = oracle.stores[record.origin]
        if not retention.is_outgrown(oracle, record):
            oracle.violation(
                f"{tombstone.origin} deleted {record.name} to free space, and too few newer are durable",
                Failure.LOSS,
            )
        if any(store.files[path].users for path in store.paths_of(record.digest)):
            oracle.violation(
                f"{tombstone.origin} deleted {record.name} to free space, and its trainer still has it",
                Failure.LOSS,
            )
