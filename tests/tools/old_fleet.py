"""Plants the history of an old self-play fleet on two trainers, or runs a command on a throwaway copy. Needs root.

    python -m tests.tools.old_fleet plant DIR FILES RENTALS
    python -m tests.tools.old_fleet use DIR COMMAND...     the data directories are $FLEET/t1 and $FLEET/t2

Two real rentals play first, a member and a guest. The others are copies of what those left, each with its own name,
times and content: a database, game files, their rows and catalog lines, a member row, control records and a token use.
"""

import os
import secrets
import sqlite3
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path

from node.agent.enrollment.shared_tokens import DAY_SECONDS
from node.cli.demo.local_fleet import CLUSTER
from node.peers.pki.identity import Identity
from node.peers.pki.signed import seal
from node.peers.pki.token_entries import Join, TokenEntry
from node.peers.pki.tokens import TOKENS_FILE, TokenStore
from node.reader import catalog
from node.replicas.live import plain_file, replica_notes
from protocol.chunks import digest_of
from protocol.clock import COUNTER_BITS
from protocol.composites import is_index, position_of
from protocol.gossip.documents import TOKENS, split
from protocol.names import called, path_key
from protocol.scope import GUEST_ROLE, guest_store, is_guest
from protocol.values import NO_DIGEST, STORE_BYTES, Holding, Member, Place, Record
from storage.manifest import rows, sketch_store
from storage.segments import format as segments
from tests.support.clusters.agents import GENEROUS_SECONDS
from tests.support.clusters.rental_fleet import (
    GAME_BYTES,
    GAMES,
    GUEST,
    MEMBER,
    MODEL_BYTES,
    TOKEN_USES,
    TRAINERS,
    RentalFleet,
    game_path,
    rental_fleet,
    replica_path,
)
from tests.support.programs import self_play_programs as programs

PLAYED = (MEMBER, GUEST)  # the rentals' tokens, in turns
APART_MS = 40_000  # 10,000 rentals take under five days, so all their tokens and certificates are still valid
REUSABLE_SECONDS = DAY_SECONDS  # later, the trainers would begin to forget the first rentals
PAGE_BYTES = 4096
USER_VERSION = slice(60, 64)  # in a database's header; it makes each planted database unique
ISOLATED = "OLD_FLEET_ISOLATED"  # set in the process that has its own network and mounts


def rental_name(number: int) -> str:
    return f"spot-{number:05}"


def play(folder: Path, files_each: int, rentals: int) -> None:
    """Create the trainers, let real rentals play and vanish, and stop the trainers."""
    with rental_fleet(folder) as fleet:
        fleet.start()
        programs.promote(fleet.nodes[TRAINERS[0]].root, "first", MODEL_BYTES)
        fleet.until(lambda: fleet.has_model(TRAINERS[1]), "both trainers have the model", GENEROUS_SECONDS)
        tokens = [fleet.token(options) for options in PLAYED]
        for number in range(rentals):
            _play_rental(fleet, rental_name(number), tokens[number % len(tokens)], files_each)
        fleet.stop()


def _play_rental(fleet: RentalFleet, name: str, token: str, files: int) -> None:
    fleet.rent(name, token)
    fleet.until(lambda: fleet.has_model(name), f"{name} has the model", GENEROUS_SECONDS)
    for number in range(files):
        fleet.write_game(name, number)
    paths = [programs.GAMES, *map(game_path, range(files))]
    draft = fleet.nodes[name].folder / "draft.db"
    with closing(sqlite3.connect(draft)) as database:
        database.execute("CREATE TABLE games AS SELECT randomblob(20000) AS moves")
        draft.rename(fleet.nodes[name].root / programs.GAMES)  # complete and open, it becomes a stream of one snapshot
        fleet.until(lambda: all(fleet.is_delivered(name, path) for path in paths), "the games arrive", GENEROUS_SECONDS)
        fleet.until(lambda: not fleet.ask(name, "risk"), "the games are durable", GENEROUS_SECONDS)
    for trainer in TRAINERS:
        fleet.output(trainer, "ls")  # a listing first collects the rows that other nodes have deferred
    fleet.destroy(name)


class Trainer:
    """Writes directly into a stopped trainer's manifest and root."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.root = folder / "files"
        self.database = sqlite3.connect(folder / "manifest.db")
        self.database.executescript("PRAGMA journal_mode=OFF; PRAGMA synchronous=OFF; PRAGMA cache_size=-1000000")
        self.member = self.member_row(folder.name)
        self.notes = replica_notes.Notes(self.root / ".spore/live")
        self.notes.load()
        self._facts = dict(self.database.execute("SELECT key, value FROM facts"))
        self._places: list[Place] = []
        self._entries: list[str] = []

    def member_row(self, node: str) -> Member:
        found = self.database.execute(f"SELECT {rows.MEMBER_COLUMNS} FROM members WHERE node = ?", (node,))
        return rows.member_of(found.fetchone())

    def store(self, path: str, record: Record, content: bytes, entry: str) -> None:
        is_private = path.startswith(".spore/")
        status = self._write(path, record, content, record.mode)
        if not is_private:
            os.link(f"{self.root}/{path}", f"{self.root}/.spore/links/{path_key(path)}")
        stat = (status.st_dev, status.st_ino, status.st_size, status.st_mtime_ns)
        self._places.append(Place(path, record.digest, *stat, private=is_private, published=True))
        self._entries += [entry, catalog.file_entry(path, record.digest)]

    def assemble(self, played: Record, index: Record, content: bytes, checksum: int) -> None:
        """Write the plain file of a database, and its note."""
        path = replica_path(index.origin, programs.GAMES)
        status = self._write(path, index, content, 0o644)
        note = replace(
            self.notes.by_stream[called(played.name)],
            stream=called(index.name),
            path=path,
            origin=index.origin,
            hlc=index.hlc,
            checksum=checksum,
            original_mtime_ns=status.st_mtime_ns,
            kept_label=dict(index.meta)["session"],
        )
        note = note.finished(replica_notes.Signature.of(self.root / path, status))
        self.notes._file(note.stream).write_bytes(replica_notes._encode(note))  # `save` would sync

    def _write(self, path: str, record: Record, content: bytes, mode: int) -> os.stat_result:
        mtime_ns = int(dict(record.meta)["mtime"])
        descriptor = os.open(f"{self.root}/{path}", os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
        try:
            os.write(descriptor, content)
            os.utime(descriptor, ns=(mtime_ns, mtime_ns))
            return os.fstat(descriptor)
        finally:
            os.close(descriptor)

    def insert(self, table: str, columns: str, values: list[rows.Row]) -> None:
        marks = ", ".join("?" for _ in columns.split(","))
        self.database.executemany(f"INSERT INTO {table} ({columns}) VALUES ({marks})", values)

    def describe_stored(self) -> None:
        """Write the locations and the catalog lines of the files that were stored since the last call."""
        self.insert("places", rows.PLACE_COLUMNS, list(map(rows.place_row, self._places)))
        self._entries.append(catalog.writer_entry(CLUSTER, int(self._facts["last_hlc"])))
        lines = b"".join(catalog.encode_line(0, entry) for entry in self._entries)
        for path in catalog.copies_of(self.root, self._facts["catalog"]):
            with path.open("ab") as journal:
                journal.write(lines)
        self._places.clear()
        self._entries.clear()

    def finish(self) -> None:
        """Derive the totals and the sketch, and note that the agent has seen all files."""
        self.database.executescript(f"""
            REPLACE INTO totals SELECT substr(name, 1, instr(name, '/') - 1), count(*), sum(size)
                FROM records WHERE state = 0 GROUP BY 1;
            UPDATE facts SET value = '{time.time_ns()}' WHERE key = 'overwrites_checked_ns';
            DELETE FROM sketch;
            DELETE FROM unsketched;
            PRAGMA journal_mode=WAL;
        """)
        sketch = sketch_store.SketchStore.load(self.folder / "manifest.db", CLUSTER).sketch
        with self.database:
            self.database.execute(sketch_store.SAVE, (sketch.to_bytes(),))


class PlayedRental:
    """The rows, the database and the token that a real rental has left on the issuer."""

    def __init__(self, issuer: Trainer, tokens: TokenStore, name: str) -> None:
        query = issuer.database.execute
        self.member = issuer.member_row(name)
        found = query(f"SELECT {rows.RECORD_COLUMNS} FROM records WHERE origin = ?", (name,))
        self.records = list(map(rows.record_of, found))
        assert sum(is_index(record.name) for record in self.records) == 1, f"{name} has left one snapshot"
        found = query(f"SELECT {rows.HOLDING_COLUMNS} FROM holdings WHERE node = ?", (name,))
        self.holdings = list(map(rows.holding_of, found))
        self.database = (issuer.root / replica_path(name, programs.GAMES)).read_bytes()
        (self.token,) = (item for item in tokens.entries().items() if item[1].joins[0].node == name)


@dataclass(slots=True)
class PlantedRental:
    """A copy of a played rental, which has lived `earlier_ms` before it."""

    played: PlayedRental
    number: int
    token_id: str
    trainers: list[Trainer]
    member: Member = field(init=False)
    store: bytes = field(default_factory=lambda: os.urandom(STORE_BYTES))

    @property
    def earlier_ms(self) -> int:
        return self.number * APART_MS

    def plant(self) -> None:
        name = rental_name(self.number)
        self.member = replace(self.played.member, node=name, store=self.store, seq=self._hlc(self.played.member.seq))
        if is_guest(self.member):
            self.member = replace(self.member, store=guest_store(name), role=GUEST_ROLE + self.token_id)
        for trainer in self.trainers:
            (trainer.root / replica_path(name, GAMES)).mkdir(parents=True)
        records = list(map(self._plant_record, self.played.records))
        record_rows = list(map(rows.record_row, records))
        holding_rows = list(map(rows.holding_row, self._holdings(records)))
        for trainer in self.trainers:
            trainer.insert("members", rows.MEMBER_COLUMNS, [rows.member_row(self.member)])
            trainer.insert("records", rows.RECORD_COLUMNS, record_rows)
            trainer.insert("holdings", rows.HOLDING_COLUMNS, holding_rows)
            trainer.describe_stored()

    def _hlc(self, played_hlc: int) -> int:
        return played_hlc - (self.earlier_ms << COUNTER_BITS)

    def _holdings(self, records: list[Record]) -> Iterator[Holding]:
        digests = {played.digest: record.digest for played, record in zip(self.played.records, records, strict=True)}
        for holding in self.played.holdings:
            digest = digests.get(holding.digest, holding.digest)  # all rentals have held the same model
            yield Holding(self.member.node, self.member.store, digest, self._hlc(holding.seq), holding.present)
        for record in records:
            for trainer in self.trainers if record.digest != NO_DIGEST else ():
                yield Holding(trainer.member.node, trainer.member.store, record.digest, record.hlc + 1)

    def _plant_record(self, played: Record) -> Record:
        if played.digest == NO_DIGEST:
            return self._copy(played, b"")
        if is_index(played.name):
            return self._plant_database(played)
        content = os.urandom(GAME_BYTES)
        record = self._copy(played, content)
        _, origin, path = record.name.split("/", 2)
        entry = catalog.record_entry(record)
        for trainer in self.trainers:
            trainer.store(replica_path(origin, path), record, content, entry)
        return record

    def _plant_database(self, played: Record) -> Record:
        changed = bytearray(self.played.database)
        changed[USER_VERSION] = self.number.to_bytes(4)
        content = bytes(changed)
        pages = [content[at : at + PAGE_BYTES] for at in range(0, len(content), PAGE_BYTES)]
        numbers = list(range(len(pages)))
        hashes = list(map(segments.page_hash, pages))
        checksum = sum(map(segments.checksum_term, numbers, hashes, strict=True)) & segments.CHECKSUM_MASK
        noted_checksum = sum(map(plain_file._term, numbers, pages, strict=True)) & segments.CHECKSUM_MASK
        description = segments.Description(segments.SQLITE, PAGE_BYTES, 1, len(pages), len(content), checksum)
        segment = content + segments.trailer(description, numbers, b"".join(hashes))
        index = self._copy(played, segment, checksum=f"{checksum:x}", rank=self._renamed(called(played.name)))
        index = replace(index, name=index.name.replace(position_of(index.name).epoch, secrets.token_hex(8)))
        for trainer in self.trainers:
            trainer.store(f".spore/versions/{index.digest.hex()}", index, segment, catalog.record_entry(index))
            trainer.assemble(played, index, content, noted_checksum)
        return index

    def _renamed(self, name: str) -> str:
        return name.replace(self.played.member.node, self.member.node)

    def _copy(self, played: Record, content: bytes, **changes: str | int) -> Record:
        hlc = self._hlc(played.hlc)
        meta = dict(played.meta)
        digests = (NO_DIGEST, NO_DIGEST)
        if content:
            digests = digest_of(content)
            label = self.store.hex()
            changes["mtime"] = int(meta["mtime"]) - self.earlier_ms * 1_000_000
            changes["session"] = str(meta["session"])[:-8] + label[:8]
            changes.update(lineage=label[-10:], store=label[:8], unseen=f"0-{hlc}")
        pairs = tuple((key, changes.get(key, value)) for key, value in played.meta)
        return Record(
            self._renamed(played.name), hlc, self.member.node, *digests, len(content), played.mode, meta=pairs
        )


def _token_record(identity: Identity, token_id: str, use: TokenEntry, at: int) -> rows.Row:
    """Return the signed record of a token's only join, or else of its creation."""
    *_, (fact, _) = use.facts()
    name = f"{TOKENS}/{use.expires_at // DAY_SECONDS}/{token_id}/{fact}/{identity.node}"
    ((page, meta),) = split(name, seal(identity, TOKENS, {"id": token_id, **use.fields()}))
    return rows.record_row(Record(page, at * 1000 << COUNTER_BITS, identity.node, NO_DIGEST, NO_DIGEST, 0, meta=meta))


def multiply(folder: Path, rentals: int) -> None:
    """Copy the played rentals of a stopped fleet until it has had this many."""
    with ExitStack() as stack:
        trainers = [Trainer(folder / name) for name in TRAINERS]
        for trainer in trainers:
            stack.callback(trainer.database.close)
        identity = Identity.load(trainers[0].folder, now=time.time())
        tokens = TokenStore(trainers[0].folder / "identity" / TOKENS_FILE)
        originals = [PlayedRental(trainers[0], tokens, rental_name(number)) for number in range(len(PLAYED))]
        uses = []
        token_rows = []
        for number in range(len(originals), rentals):
            turn, which = divmod(number, len(originals))
            played = originals[which]
            token_id, entry = played.token
            joined_at = entry.joins[0].at - number * APART_MS // 1000
            if turn % TOKEN_USES == 0:
                token_id = secrets.token_hex(len(token_id) // 2)
                played.token = (token_id, entry)
                token_rows.append(_token_record(identity, token_id, replace(entry, joins=()), joined_at))
            use = replace(entry, joins=(Join(rental_name(number), secrets.token_hex(32), joined_at),))
            uses.append((token_id, use))
            token_rows.append(_token_record(identity, token_id, use, joined_at))
            PlantedRental(played, number, token_id, trainers).plant()
        tokens.merge(uses)
        for trainer in trainers:
            trainer.insert("records", rows.RECORD_COLUMNS, token_rows)
            trainer.finish()


def plant(folder: Path, files: int, rentals: int) -> None:
    """Plant a history in a new directory, or check that the directory has this one."""
    mark = folder / f"planted-{files}-{rentals}"
    if mark.exists() and time.time() - mark.stat().st_mtime < REUSABLE_SECONDS:
        return
    if folder.exists():
        raise SystemExit(f"{folder} has another history, or an outdated one: delete it first")
    play(folder, files // rentals, len(PLAYED))
    multiply(folder, rentals)
    mark.touch()


@contextmanager
def throwaway_copy(history: Path) -> Iterator[Path]:
    """Yield an overlay, which keeps the inode numbers and times of the history because both are on one file system.

    See "Inode properties" in the kernel's Documentation/filesystems/overlayfs.rst.
    """
    with tempfile.TemporaryDirectory(prefix="copy-", dir=history.parent) as scratch:
        upper, work, copy = (Path(scratch, name) for name in ("upper", "work", "fleet"))
        for folder in (upper, work, copy):
            folder.mkdir()
        options = f"lowerdir={history},upperdir={upper},workdir={work}"
        subprocess.run(["mount", "-t", "overlay", "-o", options, "overlay", copy], check=True)
        try:
            for path in (*copy.glob("*/manifest.db"), *copy.glob(f"*/files/{catalog.CATALOG}/*")):
                path.open("ab").close()  # the overlay copies the file now, and not while an agent starts
            yield copy
        finally:
            subprocess.run(["umount", "--lazy", copy], check=True)


def isolate() -> None:
    """Restart this program with its own mounts, and a network that has only the loopback device."""
    if os.geteuid() != 0:
        raise SystemExit("namespaces and overlays need root")
    if ISOLATED not in os.environ:
        command = ["unshare", "--net", "--mount", "sh", "-c", 'ip link set lo up && exec "$@"', "sh"]
        os.execvpe(command[0], [*command, sys.executable, *sys.orig_argv[1:]], {**os.environ, ISOLATED: "1"})


def main() -> None:
    isolate()
    match sys.argv[1:]:
        case ["plant", folder, files, rentals]:
            plant(Path(folder).resolve(), int(files), int(rentals))
        case ["use", folder, *command] if command:
            with throwaway_copy(Path(folder).resolve()) as copy:
                raise SystemExit(subprocess.call(command, env={**os.environ, "FLEET": str(copy)}))
        case _:
            raise SystemExit(__doc__)


if __name__ == "__main__":
    main()
