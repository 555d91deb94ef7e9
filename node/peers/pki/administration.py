"""Keeps ephemeral nodes from revoking or removing other nodes, also if they lie about a record's origin.

Ephemeral nodes relay gossip, so they must be able to pass such records on. A persistent node therefore signs each one
and attaches its certificate. A receiver drops unsigned ones that come over a session with an ephemeral certificate.
Unsigned ones, which older releases have stored, still spread through persistent nodes.
"""

import base64
import json
import ssl
from dataclasses import replace
from itertools import compress

from node.peers.pki.admission import PeerRejectedError
from node.peers.pki.certificates import is_signed_by, sign
from node.peers.pki.identity import Identity
from node.peers.pki.tls import IdentityContexts
from protocol import messages as m
from protocol.clock import stamp_ms
from protocol.events import Declare
from protocol.gossip.removed_nodes import SIGNATURE, is_administrative
from protocol.values import NO_DIGEST, Record, RecordKey, State, number_in, text_in
from protocol.wire.codec import record_of

CERTIFICATE, SIGNED_AT = "certificate", "signed_at"  # meta fields
STAMP_MS_MAX = 5_000  # from the signature to the record's timestamp; a later timestamp marks a replay
CERTIFICATE_CHARACTERS_MAX = 1_700  # fits a record's metadata; only a long non-ASCII cluster name exceeds it

Meta = tuple[tuple[str, str | int], ...]


def signed(identity: Identity, event: Declare, now_ms: int) -> Declare:
    """Sign a control record whose timestamp will be about `now_ms`. Raises OSError and CertificateError.

    If the certificate does not fit, the record stays unsigned, and so spreads only through persistent nodes.
    """
    certificate = base64.b64encode(ssl.PEM_cert_to_DER_cert(identity.certificate_pem.decode())).decode()
    if len(certificate) > CERTIFICATE_CHARACTERS_MAX:
        return event
    meta = (*event.meta, (CERTIFICATE, certificate), (SIGNED_AT, now_ms))
    signature = sign(identity.key_path.read_bytes(), _content(event.name, meta))
    return replace(event, meta=(*meta, (SIGNATURE, signature.hex())))


def _content(name: str, meta: Meta) -> bytes:
    return json.dumps(["spore administration", name, sorted(map(json.dumps, meta))]).encode()


def is_authorized(contexts: IdentityContexts, record: Record) -> bool:
    """Whether a record is not administrative, or was signed by its origin with a valid persistent certificate."""
    if not is_administrative(record.name):
        return True
    signed_ms = number_in(record.meta, SIGNED_AT) or 0
    is_replay = stamp_ms(record.hlc) > signed_ms + STAMP_MS_MAX
    has_content = record.digest != NO_DIGEST  # a control record has none
    if record.state is not State.LIVE or has_content or is_replay:
        return False
    try:
        certificate = base64.b64decode(text_in(record.meta, CERTIFICATE))
        signature = bytes.fromhex(text_in(record.meta, SIGNATURE))
        facts = contexts.check(certificate, record.origin, at=signed_ms / 1000)
    except ValueError, PeerRejectedError:
        return False
    meta = tuple(item for item in record.meta if item[0] != SIGNATURE)
    return not facts.ephemeral and is_signed_by(certificate, _content(record.name, meta), signature)


def without_unauthorized(contexts: IdentityContexts, message: m.Message) -> m.Message:
    """Return an ephemeral peer's message without unauthorized records, or the message itself if it has none."""
    if isinstance(message, m.RowsMessage):
        records = tuple(record for record in message.rows.records if is_authorized(contexts, record))
        if len(records) < len(message.rows.records):
            return replace(message, rows=replace(message.rows, records=records))
    elif isinstance(message, m.Offer) and any(is_administrative(item.record.name) for item in message.parcels):
        return replace(message, parcels=())  # no honest node offers a control record, which has no content
    elif isinstance(message, m.TablePage) and isinstance(message.after, RecordKey):
        rows = zip(*message.columns, strict=True)
        named_rows = zip(message.columns[0], rows, strict=True)
        kept = [not is_administrative(name) or is_authorized(contexts, record_of(row)) for name, row in named_rows]
        if not all(kept):
            return replace(message, columns=[list(compress(column, kept)) for column in message.columns])
    return message
