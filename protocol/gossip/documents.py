"""Spreads documents that issuers sign, such as configurations, as control records.

A record's metadata holds 2 KiB, so a document is split into pages:

    FOLDER/.../PAGE    meta of=<hash of the document>, pages=<their number>, text=<this page>

Every node stores and forwards such records, and anti-entropy delivers them to nodes that were away. Any member can
write them too, so a reader must verify the signature in a document before it uses the content.
"""

from collections.abc import Iterable
from typing import NamedTuple

from protocol.config_hash import text_digest
from protocol.fleet import RESERVED_KIND
from protocol.values import Meta, Record, State

CONFIGS = f"{RESERVED_KIND}/config"  # the folder for versions of the hosts file
TOKENS = f"{RESERVED_KIND}/tokens"  # the folder for join tokens and their uses
PAGE_CHARACTERS = 1_900  # ASCII; with the other fields, this fits the 2,048 bytes of a record's metadata
RECORDS_MAX = 100_000  # read from one folder at once: ten tokens with 10,000 joins each


class DocumentKey(NamedTuple):
    """The values that all pages of one document share."""

    name: str  # the name of its records, without the page number
    digest: str | int  # the hash that the pages state, which is not verified yet
    page_count: int


def folder_of(name: str) -> str:
    """Return the folder of documents that a record belongs to, or "" if it is no page of a document."""
    if not name.startswith((CONFIGS, TOKENS)):  # this runs for every record
        return ""
    return next((folder for folder in (CONFIGS, TOKENS) if name.startswith(f"{folder}/")), "")


def split(name: str, document: str) -> list[tuple[str, Meta]]:
    """Return the name and the metadata of each control record that carries an ASCII document."""
    texts = [document[start : start + PAGE_CHARACTERS] for start in range(0, len(document), PAGE_CHARACTERS)]
    shared: Meta = (("of", _digest(document)), ("pages", len(texts)))
    return [(f"{name}/{number}", (*shared, ("text", text))) for number, text in enumerate(texts)]


def assemble(records: Iterable[Record]) -> list[str]:
    """Return the documents whose pages are all among the records. Malformed pages are ignored."""
    pages_by_document: dict[DocumentKey, dict[str, str]] = {}
    for record in records:
        meta = dict(record.meta)
        page_count = meta.get("pages")
        text = meta.get("text")
        if record.state is State.LIVE and isinstance(page_count, int) and isinstance(text, str):
            name, _, number = record.name.rpartition("/")
            key = DocumentKey(name, meta.get("of", ""), page_count)
            pages = pages_by_document.setdefault(key, {})
            pages[number] = text

    documents = []
    for key, pages in pages_by_document.items():
        if len(pages) != key.page_count:
            continue
        document = "".join(pages.get(str(number), "") for number in range(key.page_count))
        if _digest(document) == key.digest:
            documents.append(document)
    return documents


def _digest(document: str) -> str:
    return text_digest(document)[:32]
