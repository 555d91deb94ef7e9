"""64-bit fingerprints of rows: the items of the sketch that two nodes compare (see sketch.py).

Fingerprints are keyed with the cluster's name. A record's covers its name, digest, timestamp, origin and state. A
holding's covers its key but not its sequence number, so that repeating it changes nothing. A member's covers its node
and sequence number. Retracted holdings have none, because they may be garbage-collected.

A fingerprint begins with the first 24 bits of the digest, so the manifest finds its row with existing indexes, and
digest order is fingerprint order. The other 40 bits are keyed, which is plenty among the few rows with one prefix. A
row without live data has 64 keyed bits.
"""

from functools import lru_cache
from hashlib import blake2b

from protocol.values import NO_DIGEST, Holding, Member, Record

FINGERPRINT_BYTES = 8
PREFIX_BYTES = 3
PREFIXES = 1 << 8 * PREFIX_BYTES
_REST_BITS = 8 * (FINGERPRINT_BYTES - PREFIX_BYTES)


def cluster_key(cluster: str) -> bytes:
    return blake2b(cluster.encode(), digest_size=32, person=b"spore.rows").digest()


def record_fingerprint(key: bytes, record: Record) -> int:
    return fingerprint_of_record(key, record.name, record.hlc, record.origin, int(record.state), record.digest)


def holding_fingerprint(key: bytes, holding: Holding) -> int:
    return fingerprint_of_holding(key, holding.node, holding.store, holding.digest)


def member_fingerprint(key: bytes, member: Member) -> int:
    return fingerprint_of_member(key, member.node, member.seq)


def fingerprint_of_record(key: bytes, name: str, hlc: int, origin: str, state: int, digest: bytes) -> int:
    """Return a record's fingerprint from its fields, so that bulk inserts need not build objects."""
    prefix = NO_DIGEST if state else digest
    return _fingerprint(key, f"r\0{name}\0{hlc}\0{origin}\0{state}\0".encode() + digest, prefix)


def fingerprint_of_holding(key: bytes, node: str, store: bytes, digest: bytes) -> int:
    return _finished(_holding_of(key, node, store), digest, digest)


@lru_cache(maxsize=1024)  # one entry per store, each of which has thousands of holdings
def _holding_of(key: bytes, node: str, store: bytes) -> blake2b:
    """Return a cached hasher that has already consumed the node and store, so only a digest must be added."""
    hasher = _keyed(key).copy()
    hasher.update(f"h\0{node}\0".encode() + store)
    return hasher


def fingerprint_of_member(key: bytes, node: str, seq: int) -> int:
    return _fingerprint(key, f"m\0{node}\0{seq}".encode(), NO_DIGEST)


def prefix_of(fingerprint: int) -> int:
    """Return the first 24 bits of the digest, from the fingerprint of a row with data."""
    return fingerprint >> _REST_BITS


def digest_bound(prefix: int) -> bytes:
    """Return the lowest digest with this 24-bit prefix, for range queries. Past the last prefix, an upper bound."""
    return prefix.to_bytes(PREFIX_BYTES, "big") if prefix < PREFIXES else b"\xff" * (len(NO_DIGEST) + 1)


@lru_cache(maxsize=16)  # clusters in one process: one, a few in tests
def _keyed(key: bytes) -> blake2b:
    """Return a keyed hasher. Copying it costs half as much as keying a new one."""
    return blake2b(digest_size=FINGERPRINT_BYTES, key=key)


def _fingerprint(key: bytes, content: bytes, prefix: bytes) -> int:
    return _finished(_keyed(key), content, prefix)


def _finished(begun: blake2b, content: bytes, prefix: bytes) -> int:
    hasher = begun.copy()
    hasher.update(content)
    if prefix == NO_DIGEST:
        return int.from_bytes(hasher.digest(), "big")
    return int.from_bytes(prefix[:PREFIX_BYTES] + hasher.digest()[PREFIX_BYTES:], "big")
