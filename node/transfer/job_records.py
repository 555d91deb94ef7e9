"""Orders and states as replicated records without bytes. Each node has a few places for orders, used in turn.

    spore/transfer-orders/ASKER/N          the order; written by the asker, ended by whoever has watched its end
    spore/transfer-states/ASKER/N/NODE     how that node stands
    spore/transfer-pages/…/K               what of either did not fit into its record: names to try again, failures

The text is JSON, deflated. Its record says how many pages follow and their checksum, for they may arrive later.
"""

from __future__ import annotations

import asyncio
import base64
import json
import zlib
from functools import partial
from typing import TYPE_CHECKING, Any

from node.ipc.errors import ApiError
from protocol.errors import Code
from protocol.events import Declare
from protocol.fleet import RESERVED_KIND
from protocol.values import Record

if TYPE_CHECKING:
    from node.runtime.context import AgentContext

ORDERS, STATES, PAGES = (f"{RESERVED_KIND}/transfer-{word}" for word in ("orders", "states", "pages"))
PLACES = 8  # of one node: transfers that it has ordered and that run at once
ORDERS_MAX = 10_000  # of a fleet
PAGE_CHARACTERS = 1900  # the meta of a record has 2,048 bytes
PAGES_MAX = 64  # some 5,000 failures; every node gets them
TEXT_BYTES_MAX = 32 << 20


def pages_of(content: Any) -> list[str]:
    text = base64.b64encode(zlib.compress(json.dumps(content, separators=(",", ":")).encode())).decode()
    return [text[at : at + PAGE_CHARACTERS] for at in range(0, len(text), PAGE_CHARACTERS)]


async def write(context: AgentContext, name: str, pages: list[str]) -> None:
    """Raises ApiError."""
    head = (("text", pages[0]), ("pages", len(pages)), ("sum", _sum(pages)))
    metas = {**{_page(name, at): (("text", page),) for at, page in enumerate(pages) if at}, name: head}
    answers = await asyncio.gather(
        *(context.ask(partial(Declare, name=each, meta=meta)) for each, meta in metas.items())
    )
    if failed := next((answer.error for answer in answers if answer.error), ""):
        raise ApiError(failed, code=getattr(failed, "code", Code.WAL_ERROR))


def read(context: AgentContext, name: str) -> Any:
    """None where there is none, or not all of it has come."""
    head = _meta(context.manifest.versions(name))
    count = head.get("pages")
    if not isinstance(count, int) or count > PAGES_MAX:
        return None
    rest = (_meta(context.manifest.versions(_page(name, at))) for at in range(1, count))
    pages = [str(meta.get("text", "")) for meta in (head, *rest)]
    try:
        text = zlib.decompressobj().decompress(base64.b64decode("".join(pages)), TEXT_BYTES_MAX)
        return json.loads(text) if _sum(pages) == head.get("sum") else None
    except (ValueError, zlib.error, RecursionError):
        return None


def _meta(versions: tuple[Record, ...]) -> dict[str, str | int]:
    return dict(versions[0].meta) if versions else {}


def _page(name: str, number: int) -> str:
    return f"{PAGES}/{name.removeprefix(f'{RESERVED_KIND}/transfer-')}/{number}"


def _sum(pages: list[str]) -> int:
    return zlib.crc32("".join(pages).encode())
