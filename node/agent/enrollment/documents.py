"""Publishes signed documents as control records, and reads the valid ones from the manifest."""

import asyncio
from collections.abc import Container, Iterable
from typing import TYPE_CHECKING

from node.context import procedures
from node.context.polling import wait_at_most
from node.peers.pki.signed import seal, unseal
from protocol.events import Declare
from protocol.gossip.documents import RECORDS_MAX, assemble, split

if TYPE_CHECKING:
    from node.context.context import AgentContext

PAUSE_SECONDS = 0.2  # between two reads of a folder, so that a flood of records cannot occupy the node
RECHECK_SECONDS = 30.0  # without new records, the CA key may have arrived or the trusted CAs may have changed


class Follower:
    """The base class of a task that acts on new documents."""

    def __init__(self) -> None:
        self._changed = asyncio.Event()

    def wake(self) -> None:
        """Note that a page of a document was committed."""
        self._changed.set()

    async def next_change(self) -> None:
        await asyncio.sleep(PAUSE_SECONDS)
        await wait_at_most(self._changed, RECHECK_SECONDS)
        self._changed.clear()


class SignedFolder:
    """The documents below one name, which is also the purpose that they are signed for."""

    def __init__(self, context: AgentContext, folder: str) -> None:
        self._context = context
        self._folder = folder
        self._payloads: dict[str, object] = {}  # by document, from the last read; None if the document is invalid
        self._trusted = b""  # the CAs that `_payloads` was verified with

    def read(self, parts: Iterable[str] = ("",), skipped: Container[str] = ()) -> list[object]:
        """Return the payloads of the valid documents, in the folder or in these subfolders. Blocks.

        The documents that are directly in a `skipped` subfolder are left out.
        """
        identity, catalog = self._context.contexts.identity, self._context.manifest.thread_catalog
        known = self._payloads if identity.ca_pem == self._trusted else {}
        documents = []
        for part in parts:
            pages = catalog.below(f"{self._folder}/{part}".rstrip("/"), RECORDS_MAX)
            documents += assemble(page for page in pages if self._subfolder_of(page.name) not in skipped)
        self._payloads = {d: known[d] if d in known else unseal(identity, self._folder, d) for d in documents}
        self._trusted = identity.ca_pem
        return [payload for payload in self._payloads.values() if payload is not None]

    def _subfolder_of(self, page: str) -> str:
        """Return SUBFOLDER for the record FOLDER/SUBFOLDER/DOCUMENT/PAGE."""
        return page.removeprefix(f"{self._folder}/").rsplit("/", 2)[0]

    async def publish(self, name: str, payload: object) -> None:
        """Sign a payload, and wait until its records are committed. Raises ApiError, OSError."""
        document = await asyncio.to_thread(seal, self._context.contexts.identity, self._folder, payload)
        events = (Declare(0, page, meta) for page, meta in split(name, document))
        await asyncio.gather(*(procedures.declare(self._context, event) for event in events))
