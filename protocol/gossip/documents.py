"""Spreads documents that issuers sign, such as configurations, as control records.

A record's metadata holds 2 KiB, so a document is split into pages:

    FOLDER/.../PAGE    meta of=<hash of the document>, pages=<their number>, text=<this page>

Every release stores and forwards such records, and anti-entropy delivers them to nodes that were away. Any member can
write them too, so a reader must verify the signature in a document before it uses the content.
"""

from __future__ import annotations

from collections.abc import Iterable
from hashlib import sha256

from protocol.fleet import RESERVED_KIND
from protocol.values import Record, State

CONFIGS, TOKENS = f"{RESERVED_KIND}/config", f"{RESERVED_KIND}/tokens"
PAGE_CHARACTERS = 1_900  # ASCII; with the other fields, this fits the 2,048 bytes of a record's metadata
RECORDS_MAX = 100_000  # read from one folder at once: ten tokens with 10,000 joins each

Meta = tuple[tuple[str, str | int], ...]


def folder_of(name: str) -> str:
    """Return the folder of documents that a record belongs to, or "" if it is no page of a document."""
    if not name.startswith((CONFIGS, TOKENS)):  # this runs for every record
        return ""
    return next((folder for folder in (CONFIGS, TOKENS) if name.startswith(f"{folder}/")), "")


def split(name: str, document: str) -> list[tuple[str, Meta]]:
    """Return the name and the metadata of each control record that carries an ASCII document."""
    texts = [document[at : at + PAGE_CHARACTERS] for at in range(0, len(document), PAGE_CHARACTERS)]
    whole: Meta = (("of", _digest(document)), ("pages", len(texts)))
    return [(f"{name}/{number}", (*whole, ("text", text))) for number, text in enumerate(texts)]


def assemble(records: Iterable[Record]) -> list[str]:
    """Return the documents whose pages are all among the records. Malformed pages are ignored."""
    found: dict[tuple[str, str | int, int], dict[str, str]] = {}
    for record in records:
        meta = dict(record.meta)
        count, text = meta.get("pages"), meta.get("text")
        if record.state is State.LIVE and isinstance(count, int) and isinstance(text, str):
            name, _, number = record.name.rpartition("/")
            found.setdefault((name, meta.get("of", ""), count), {})[number] = text
    documents = []
    for (_, digest, count), pages in found.items():
        if len(pages) == count:
            document = "".join(pages.get(str(number), "") for number in range(count))
            if _digest(document) == digest:
                documents.append(document)
    return documents


def _digest(document: str) -> str:
    return sha256(document.encode()).hexdigest()[:32]
