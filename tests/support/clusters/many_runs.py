"""Makes a cluster look as if it had finished many runs, by multiplying the rows and files of real ones.

A copy of a run has every record, holding and stored file of the original, under another name and at an earlier time.
Its files have a few more bytes, so that each has its own digest, and its indexes name those digests. The copy of a
guest's run also gets a guest of its own, with that guest's member row and records.
"""

import asyncio
import tempfile
import time
from dataclasses import replace

from node.cli.demo.local_fleet import CLUSTER
from protocol.clock import COUNTER_BITS
from protocol.composites import is_index
from protocol.scope import guest_store
from protocol.values import Batch, Rows
from storage.blobstore.file_io import hash_file
from storage.files import FileLayer
from storage.manifest.manifest import Manifest

HOUR_MS = 3_600_000


def multiply(fleet, run, numbers, apart_ms, guest=""):
    """Add the runs trial-N to the stopped nodes, each `N * apart_ms` older than `run`. The first node stores it all."""
    asyncio.run(_multiply(list(fleet.nodes.values()), run, numbers, apart_ms, guest))


async def _multiply(nodes, run, numbers, apart_ms, guest):
    manifests = [await Manifest.open(node.folder / "manifest.db", cluster=CLUSTER, node=node.name) for node in nodes]
    try:
        holder = manifests[0]
        known = [record async for rows in holder.rows_pages() for record in rows.records]
        records = [record for record in known if {run, guest} & {*record.name.split("/")}]
        stored = sorted((each for each in records if holder.places(each.digest)), key=lambda each: is_index(each.name))
        contents = {each.digest: (nodes[0].root / holder.places(each.digest)[0].path).read_bytes() for each in stored}
        batches = {node.name: [] for node in nodes}
        for number in numbers:
            copy = Copy(run, guest, number, number * apart_ms, contents)
            rows = copy.rows(holder, records)
            for node, manifest in zip(nodes, manifests, strict=True):
                places = [copy.store(node.root, place) for digest in contents for place in manifest.places(digest)]
                batches[node.name].append(Batch(rows, tuple(places)))
        for node, manifest in zip(nodes, manifests, strict=True):
            assert not (await manifest.apply(batches[node.name])).quarantined
    finally:
        for manifest in manifests:
            await manifest.close()


class Copy:
    def __init__(self, run, guest, number, earlier_ms, contents):
        self.words = {run: f"trial-{number}"} | ({guest: f"guest-{number}"} if guest else {})
        self.guest = guest
        self.earlier_ms = earlier_ms
        self.contents = {}  # by the original's digest
        self.hashes = {}
        padding = f"{number:b}".replace("0", " ").replace("1", "\n").encode()  # an index remains valid JSON
        for digest, original in contents.items():
            content = original + padding
            for old, new in self.hashes.items():
                size = len(contents[old])
                stated = f'{new.digest.hex()}",{size + len(padding)}'
                content = content.replace(f'{old.hex()}",{size}'.encode(), stated.encode())
            self.contents[digest] = content
            self.hashes[digest] = _hashed(content)

    def rows(self, manifest, records):
        holdings = [
            held._replace(digest=new.digest, seq=self._changed(held.seq))
            for old, new in self.hashes.items()
            for held in manifest.statements(old)
        ]
        members = []
        if self.guest:
            row = manifest.member(self.guest)
            node = self.words[self.guest]
            members.append(replace(row, node=node, store=guest_store(node), seq=self._changed(row.seq)))
        return Rows(tuple(map(self._record, records)), tuple(holdings), tuple(members))

    def store(self, root, place):
        digest = self.hashes[place.digest].digest
        path = place.path.replace(place.digest.hex(), digest.hex())
        (root / path).write_bytes(self.contents[place.digest])
        stat = (root / path).stat()
        return replace(place, path=path, digest=digest, inode=stat.st_ino, size=stat.st_size, mtime_ns=stat.st_mtime_ns)

    def _record(self, record):
        fields = {field: self._changed(getattr(record, field)) for field in ("name", "hlc", "origin")}
        if hashed := self.hashes.get(record.digest):
            fields |= {"digest": hashed.digest, "blake3": hashed.blake3, "size": len(self.contents[record.digest])}
        return replace(record, meta=tuple((key, self._changed(value)) for key, value in record.meta), **fields)

    def _changed(self, value):
        """Rename the run and the guest in a text, or move a time or a timestamp of the last hours back."""
        if isinstance(value, str):
            return "/".join(self.words.get(word, word) for word in value.split("/"))
        for bits in (0, COUNTER_BITS):
            if abs((value >> bits) - time.time() * 1000) < 3 * HOUR_MS:
                return value - (self.earlier_ms << bits)
        return value


def _hashed(content):
    with tempfile.TemporaryFile(buffering=0) as file:
        file.write(content)
        file.seek(0)
        return hash_file(FileLayer(), file.fileno())
