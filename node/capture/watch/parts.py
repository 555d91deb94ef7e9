"""Stores the content of files as parts of a stream: small pieces in packs, and large ones alone."""

import math
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass, field

from blake3 import blake3

from protocol.values import Digest
from storage.blobstore.blobstore import BlobStore
from storage.blobstore.ingest import Accepted
from storage.blobstore.outside import OutsideFile
from storage.errors import NoSpaceError
from storage.snapshots import packs
from storage.snapshots.entries import Extent
from storage.snapshots.index import Part
from storage.snapshots.listing import Listing
from storage.snapshots.packs import Pack, PackFile

MODE = 0o600
REWRITE_BYTES = 64 << 20  # of packs per snapshot, which takes under a second
UNCONFIRMED_MAX = 8  # parts whose record is still being written; each waits for one sync of the WAL
ROOM_SECONDS = 10.0  # on a low disk, a pack waits this long for an earlier one to be sent
ROOM_POLL_SECONDS = 0.5

Add = Callable[[Accepted, bool], Future[None]]  # adds a part, which may be disposable, to the stream


@dataclass(slots=True)
class _OpenPack:
    """A pack that is being filled, and the number that it will have."""

    number: int
    pack: Pack = field(default_factory=Pack)
    file: PackFile | None = None  # has the pack, unless that is in memory


class Parts:
    """Stores parts for one listing. Methods block, and raise StoreError or StreamError.

    Members send a guest whole parts, so a file that is withheld from guests never shares a part with one that is not.
    """

    def __init__(self, blobstore: BlobStore, listing: Listing, add: Add, hosts: int = 1) -> None:
        """`hosts` is the number of shares in the save, if the listing is one of them."""
        self._hosts = hosts
        self.blobstore = blobstore
        self._listing = listing
        self._add = add
        self.withholds = False  # whether the content that is stored next is withheld from guests
        self.withheld: set[Digest] = set()  # the stream's writer marks the records of these parts
        self._open: dict[bool, _OpenPack] = {}  # by `withholds`
        self._unconfirmed: deque[Future[None]] = deque()

    def is_stored(self, extents: Iterable[Extent]) -> bool:
        """Whether none of these extents is in a pack that is being filled."""
        return all(number != each.number for number, _, _ in extents for each in self._open.values())

    @property
    def scale(self) -> int:
        """The factor by which packs have grown, because the listing has many parts."""
        return packs.scale_at(len(self._listing.index.parts), self._hosts)

    @property
    def packed_bytes_max(self) -> int:
        """The size of the largest content that belongs in a pack."""
        return packs.PACKED_BYTES_MAX * self.scale

    @property
    def is_full(self) -> bool:
        """Whether the open packs have reached the size of one, so that the caller should `flush` them."""
        open_bytes = sum(each.pack.size for each in self._open.values())
        return open_bytes >= packs.PACK_BYTES * self.scale

    def packs_to_rewrite(self, budget_bytes: int = REWRITE_BYTES, live_bytes_max: float = math.inf) -> set[int]:
        """Choose some packs that are mostly garbage, or are small and numerous. None has more than `live_bytes_max`."""
        index = self._listing.index
        live_bytes = self._listing.live_bytes
        sizes = {each: index.parts[each].size for each in index.packs if 0 < live_bytes.get(each, 0) <= live_bytes_max}
        return packs.to_rewrite(sizes, live_bytes, budget_bytes, self.scale)

    def pack(self, name: str, mode: int, content: bytes) -> Extent:
        """Add content to the open pack. Call `flush` before a snapshot refers to it, or else `drop_pack`."""
        return self.pack_blocks(name, mode, len(content), (content,))

    def pack_blocks(self, name: str, mode: int, size: int, blocks: Iterable[bytes]) -> Extent:
        """Add content of `size` bytes to the open pack, block by block, and return where in the pack it is.

        Packs grow in a listing with many parts (`scale`). Such a pack is filled in a temp file, which needs disk space.
        """
        if self.withholds not in self._open:
            self._open[self.withholds] = _OpenPack(self._listing.new_number())
        target = self._open[self.withholds]
        if target.file is None and self.scale > 1:
            self._move_to_file(target)
        if target.file is not None:
            self.blobstore.space.require_local(size)
        offset = target.pack.add(name, mode & 0o777, size, blocks)
        return target.number, offset, size

    def _move_to_file(self, target: _OpenPack) -> None:
        """Continue an open pack in a temp file, because a grown one would not fit in memory."""
        file = PackFile(self.blobstore.temp_file())
        try:
            target.pack.move_to(file)
        except BaseException:
            file.discard()
            raise
        target.file = file

    def flush(self) -> None:
        """Store the open packs that have content.

        A pack is a part that holds many small files. The entries that point into it may be listed only afterwards.
        """
        for is_withheld, each in self._open.items():
            if each.pack.size:
                self._store_pack(each, is_withheld)

    def _store_pack(self, full: _OpenPack, is_withheld: bool) -> None:
        """Store an open pack, and empty it for the next one."""
        if full.file is None:
            accepted = self._accept_pack(full.pack)
        else:
            full.pack.finish()
            accepted = self.blobstore.accept_temp_file(full.file.path, MODE)
        self._register(accepted, full.number, is_withheld)
        self._listing.index.packs.add(full.number)
        full.number = self._listing.new_number()
        if full.file is None:
            full.pack.clear()
        else:
            full.file.discard()
            full.file = None
            full.pack = Pack()

    def _accept_pack(self, pack: Pack) -> Accepted:
        """Store a pack that is in memory, and wait for room if unsent copies take it.

        A refused checkpoint is read from its start again. One that exceeds the `copy_budget` would never be stored.
        """
        deadline = time.monotonic() + ROOM_SECONDS
        while self.blobstore.space.budget.unsent_bytes() and time.monotonic() < deadline:
            with suppress(NoSpaceError):
                return self.blobstore.accept_stream(pack.blocks(), MODE)
            time.sleep(ROOM_POLL_SECONDS)
        return self.blobstore.accept_stream(pack.blocks(), MODE)

    def drop_pack(self) -> None:
        """Discard the open packs, and free their memory or their temp files."""
        for each in self._open.values():
            if each.file is not None:
                each.file.discard()
        self._open = {}

    def copy(
        self, name: str, mode: int, size: int, blocks: Iterable[bytes], hasher: blake3, may_pack: bool = True
    ) -> Extent:
        """Store and hash `size` bytes, in a pack if they are few, because each part costs a record on every node."""

        def hashed() -> Iterator[bytes]:
            for block in blocks:
                hasher.update(block)
                yield block

        if may_pack and size <= self.packed_bytes_max:
            return self.pack_blocks(name, mode, size, hashed())
        return self.stream(hashed()), 0, size

    def stream(self, blocks: Iterable[bytes]) -> int:
        """Store a copy of some content, and return the part's number."""
        accepted = self.blobstore.accept_stream(blocks, MODE)
        return self._register(accepted, self._listing.new_number(), self.withholds)

    def file(self, file: OutsideFile) -> tuple[int, str]:
        """Store a whole file by reflink, copy or hard link. Return the part's number and the content's BLAKE3."""
        accepted = self.blobstore.accept_outside(file)
        number = self._register(accepted, self._listing.new_number(), self.withholds)
        return number, accepted.blake3.hex()

    def reuse(self, part: Part) -> int:
        """Return a new number for an early part, which the stream has already."""
        number = self._listing.new_number()
        self._enter(part, number, self.withholds)
        return number

    def page(self, content: bytes) -> Part:
        """Store a page of the listing. This node keeps its copy, which is its stat cache after a restart."""
        accepted = self.blobstore.accept_bytes(content, MODE)
        self._unconfirmed.append(self._add(accepted, False))
        return Part(accepted.digest, accepted.size)

    def settle_withheld(self) -> None:
        """Make `withheld` agree with the sealed index. Content that a file for guests also has is not withheld."""
        index = self._listing.index
        self.withheld.clear()
        self.withheld |= {part.digest for part in index.parts.values()}
        self.withheld -= {part.digest for number, part in index.parts.items() if number not in index.withheld}

    def confirm(self, unconfirmed_max: int = 0) -> None:
        """Wait until all but the last `unconfirmed_max` parts are recorded.

        A failure is raised once. A later commit then reveals that part as missing.
        """
        while len(self._unconfirmed) > unconfirmed_max:
            self._unconfirmed.popleft().result()

    def _register(self, accepted: Accepted, number: int, is_withheld: bool) -> int:
        """Add stored content to the stream and to the index as the part `number`, and return that number."""
        self._enter(Part(accepted.digest, accepted.size), number, is_withheld)
        self._unconfirmed.append(self._add(accepted, True))
        self.confirm(UNCONFIRMED_MAX)
        return number

    def _enter(self, part: Part, number: int, is_withheld: bool) -> None:
        if is_withheld:
            self.withheld.add(part.digest)
            self._listing.index.withheld.add(number)
        self._listing.index.parts[number] = part
