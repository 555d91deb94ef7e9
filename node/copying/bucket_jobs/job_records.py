"""Stores transfer jobs and worker states as replicated records. Each node reuses a few job slots (N) in turn.

    spore/transfer-orders/REQUESTER/N         the job; any node that sees it finish marks it as ended
    spore/transfer-states/REQUESTER/N/NODE    that node's state
    spore/transfer-pages/…/K                  overflow of either record: names to retry, or failures

The content is compressed JSON. The first record has the page count and a checksum, because pages may arrive later.
"""

import asyncio
import base64
import json
import zlib
from functools import partial
from typing import TYPE_CHECKING, Any

from node.base.ipc.errors import ApiError
from protocol.errors import Code, code_in
from protocol.events import Declare
from protocol.fleet import RESERVED_KIND

if TYPE_CHECKING:
    from node.context.context import AgentContext

MOUNTS_FILE = "mounts.json"  # in the data directory, because bucket mounts are not replicated
ORDERS, STATES, PAGES = (f"{RESERVED_KIND}/transfer-{word}" for word in ("orders", "states", "pages"))
JOB_SLOTS = 8  # concurrent jobs that one node can submit
ORDERS_MAX = 10_000  # per cluster
PAGE_CHARACTERS = 1900  # a record's metadata is limited to 2,048 bytes
PAGES_MAX = 64  # about 5,000 failures; every node stores them
TEXT_BYTES_MAX = 32 << 20


def pages_of(content: Any) -> list[str]:
    text = base64.b64encode(zlib.compress(json.dumps(content, separators=(",", ":")).encode())).decode()
    return [text[at : at + PAGE_CHARACTERS] for at in range(0, len(text), PAGE_CHARACTERS)]


async def write(context: AgentContext, name: str, pages: list[str]) -> None:
    """Write the first page as the record `name`, and each further page as its own record. Raises ApiError."""
    head = (("text", pages[0]), ("pages", len(pages)), ("sum", _sum(pages)))
    metas = {**{_page(name, at): (("text", page),) for at, page in enumerate(pages) if at}, name: head}
    answers = await asyncio.gather(
        *(context.ask(partial(Declare, name=each, meta=meta)) for each, meta in metas.items())
    )
    if failed := next((answer.error for answer in answers if answer.error), ""):
        raise ApiError(failed, code=code_in(failed, Code.WAL_ERROR))


def read(context: AgentContext, name: str) -> Any:
    """Return a record's content, or None if it is missing or not all pages have arrived."""
    head = _meta(context, name)
    count = head.get("pages")
    if not isinstance(count, int) or count > PAGES_MAX:
        return None
    rest = (_meta(context, _page(name, at)) for at in range(1, count))
    pages = [str(meta.get("text", "")) for meta in (head, *rest)]
    try:
        text = zlib.decompressobj().decompress(base64.b64decode("".join(pages)), TEXT_BYTES_MAX)
        return json.loads(text) if _sum(pages) == head.get("sum") else None
    except ValueError, zlib.error, RecursionError:
        return None


def _meta(context: AgentContext, name: str) -> dict[str, str | int]:
    versions = context.manifest.versions(name)
    return dict(versions[0].meta) if versions else {}


def _page(name: str, number: int) -> str:
    return f"{PAGES}/{name.removeprefix(f'{RESERVED_KIND}/transfer-')}/{number}"


def _sum(pages: list[str]) -> int:
    return zlib.crc32("".join(pages).encode())
