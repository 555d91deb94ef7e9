"""The lines of a root's catalog, intact and damaged."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from node.reader import catalog
from node.reader.content import Copy, members_of
from node.reader.store import Reader
from protocol.chunks import digest_of
from protocol.values import Record
from tests.support.disks.trees import write

RECORD = Record("model/ü a.bin", 1 << 40, "a", *digest_of(b"weights"), 7)
CHANGES = st.lists(st.tuples(st.integers(0, 3), st.booleans(), st.text(max_size=9)), min_size=1, max_size=12)


def journal_of(changes):
    lines, records = [], {}
    for serial, (number, is_kept, text) in enumerate(changes, 1):
        record = replace(RECORD, hlc=RECORD.hlc + number, meta=(("note", text),))
        entry = catalog.record_entry(record) if is_kept else catalog.dropped_entry(record.key)
        lines.append(catalog.encode_line(serial, entry))
        records[record.key] = record if is_kept else None
    return lines, {key: record for key, record in records.items() if record}


@pytest.mark.costly
@given(CHANGES, st.randoms(use_true_random=False))
def test_one_intact_copy_of_each_line_suffices_in_any_order(changes, random):
    lines, expected = journal_of(changes)
    for line in map(bytearray, list(lines)):
        line[random.randrange(9, len(line) - 1)] ^= 1 << random.randrange(8)
        lines.append(bytes(line))
    random.shuffle(lines)
    journal = catalog.Journal()
    assert not journal.apply(lines)
    assert journal.records == expected


@pytest.mark.costly
@given(CHANGES, st.integers(2, 20))
def test_a_torn_append_is_no_damage(changes, cut):
    lines, _ = journal_of(changes)
    journal = catalog.Journal()
    assert journal.apply([*lines[:-1], lines[-1][:-cut]])
    assert journal.records == journal_of(changes[:-1])[1]


@pytest.mark.costly
@given(st.sampled_from(["record", "dropped", "file", "writer", "later"]), st.text('[]{}",:0a ', max_size=20))
def test_a_malformed_entry_costs_no_other_line(kind, value):
    journal = catalog.Journal()
    journal.apply([catalog.encode_line(2, f"{kind} {value}"), catalog.encode_line(1, catalog.record_entry(RECORD))])
    assert journal.records == {RECORD.key: RECORD}


def test_a_location_counts_only_inside_the_root_and_with_the_right_hash(tmp_path):
    root = write(tmp_path / "root/.spore/store").parent.parent
    outside = write(tmp_path / "outside", b"weights")
    write(root / "wrong", b"weighty")
    reader = Reader([root])
    reader.add(root, [RECORD], dict.fromkeys(["../outside", str(outside), "wrong"], RECORD.digest))
    assert reader.intact(RECORD.digest) is None
    right = write(root / "right", b"weights")
    reader.add(root, [], {"right": RECORD.digest})
    assert reader.intact(RECORD.digest) == Copy(RECORD.digest, right)


def test_a_damaged_header_in_a_bundle_hides_only_its_own_part(tmp_path):
    import tarfile

    with tarfile.open(tmp_path / "bundle.tar", "w", format=tarfile.USTAR_FORMAT) as bundle:
        for content in (b"first", b"second"):
            bundle.add(write(tmp_path / "part", content), digest_of(content)[0].hex())
    with (tmp_path / "bundle.tar").open("r+b") as file:
        file.write(bytes(512))
    assert [(copy.size(), copy.is_intact()) for copy in members_of(tmp_path / "bundle.tar")] == [(6, True)]


def test_a_removal_counts_while_the_earlier_journal_still_exists(tmp_path):
    write(tmp_path / ".spore/store")
    added = [catalog.record_entry(RECORD), catalog.file_entry("a.bin", RECORD.digest), catalog.writer_entry("c", 1)]
    removed = [catalog.dropped_entry(RECORD.key), catalog.file_entry("a.bin"), catalog.writer_entry("c", 2)]
    for number, entries in enumerate((removed, added)):
        for path in catalog.copies_of(tmp_path, f"a+{number:016}"):
            write(path, b"".join(catalog.encode_line(1, entry) for entry in entries))
    reader = Reader([tmp_path])
    assert not reader.expected
    assert not reader.records
    write(tmp_path / "a.bin", b"weights")  # a user has restored it, with the earlier journal
    reader = Reader([tmp_path])
    assert reader.intact(reader.records[RECORD.key].digest)
