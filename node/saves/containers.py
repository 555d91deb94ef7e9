"""Recognizes the file formats of saves by their first bytes, and checks whether such a file was written to its end.

Each check reads little, whatever the file's size, and executes nothing. A false `CUT` keeps a good file out of every
snapshot, so a check that is in doubt answers `UNKNOWN`.
"""

import json
import math
import os
import pickletools
import re
import struct
from enum import Enum

HEAD_BYTES = 64  # has every signature, and an HDF5 superblock up to its end-of-file address

File = int | bytes  # a descriptor, or the content of a small file


class State(Enum):
    """The result of a check. The value follows the file's name in a message."""

    WHOLE = "is whole"
    UNKNOWN = "cannot be checked"
    EMPTY = "is empty"
    CUT = "is cut off"
    UNCLOSED = "was not closed by its program"
    GARBLED = "is garbled"
    TOO_LONG = "is longer than its header says"

    @property
    def damage(self) -> str:
        """Why the file is not whole, or "" if it may be."""
        return "" if self in (State.WHOLE, State.UNKNOWN) else self.value


def state_of(file: File, size: int, name: str) -> State | None:
    """Check a file, or return None if it has none of the formats. Raises OSError.

    The name says which format a file should have had, if it is too short for a signature or is named `.safetensors`.
    """
    head = _read(file, HEAD_BYTES, 0)
    if name.endswith(".safetensors"):
        return _check_safetensors(file, size)
    if _SAFETENSORS_START.match(head):
        state = _check_safetensors(file, size)
        return state if state in (State.WHOLE, State.CUT) else None  # other formats also put a length before JSON
    for signature, check in _CHECKS.items():
        if head.startswith(signature):
            return check(file, size)
    if _PICKLE_START.match(head):
        return _check_pickle(file, size)
    if not name.endswith(ENDINGS):
        return None
    if not head:
        return State.EMPTY
    return State.CUT if any(signature.startswith(head) for signature in (*_CHECKS, *_PICKLE_HEADERS)) else None


def _read(file: File, count: int, at: int) -> bytes:
    return os.pread(file, count, at) if isinstance(file, int) else file[at : at + count]


# safetensors: https://github.com/huggingface/safetensors#format

SAFETENSORS_HEADER_MAX = 100_000_000  # safetensors/src/tensor.rs, MAX_HEADER_SIZE
_SAFETENSORS_START = re.compile(rb'.{4}\0{4}\{ ?"', re.DOTALL)  # the length of the JSON header, and its first key


def _check_safetensors(file: File, size: int) -> State:
    """Check that the last tensor ends the file."""
    length = int.from_bytes(_read(file, 8, 0), "little")
    if size < 8 or 8 + length > size:
        return State.CUT
    if length > SAFETENSORS_HEADER_MAX:
        return State.GARBLED
    try:
        tensors = json.loads(_read(file, length, 8))
        tensors.pop("__metadata__", None)
        end = 8 + length + max((int(tensor["data_offsets"][1]) for tensor in tensors.values()), default=0)
    except TypeError, ValueError, LookupError, OverflowError, AttributeError, RecursionError:
        return State.GARBLED
    if end == size:
        return State.WHOLE
    return State.CUT if end > size else State.TOO_LONG


# zip, which torch.save, Keras, Stable-Baselines3 and numpy.savez write: PKWARE's APPNOTE.TXT, 4.3.14 to 4.3.16

_ZIP_SIGNATURE = b"PK\x03\x04"
_ZIP_END = struct.Struct("<4s8xIIH")  # signature, size and offset of the central directory, length of the comment
_ZIP64_LOCATOR = struct.Struct("<4s4xQ4x")  # signature, offset of the zip64 end record
_ZIP64_END_BYTES = 56
_ZIP_COMMENT_MAX = 0xFFFF
ZIP_HEAD_BYTES = 1 << 20  # searched for the end of an archive that other data follows; about a millisecond
ZIP_TAIL_BYTES = 16 << 20  # likewise, but only in a file that would otherwise count as cut off


def _check_zip(file: File, size: int) -> State:
    """Find the end record of the file's last archive.

    A shard of torch.distributed.checkpoint has one archive for each tensor, one after another (filesystem.py there,
    _write_item). Such a file looks the same if it was cut between two of them, so several archives prove nothing.
    """
    for comment_bytes in (0, _ZIP_COMMENT_MAX):
        start = _last_archive(file, size, max(0, size - _ZIP_END.size - comment_bytes), size)
        if start is not None:
            return State.WHOLE if start == 0 else State.UNKNOWN
    head = (0, min(size, ZIP_HEAD_BYTES))
    tail = (max(0, size - ZIP_TAIL_BYTES), size)
    has_trailing_data = any(_last_archive(file, size, low, high) is not None for low, high in (head, tail))
    return State.UNKNOWN if has_trailing_data else State.CUT


def _last_archive(file: File, size: int, low: int, high: int) -> int | None:
    """Return the start of an archive whose end record is between two offsets, and that no other archive follows."""
    window = _read(file, high - low, low)
    for found in re.finditer(rb"PK\x05\x06(?=.{18})", window, re.DOTALL):
        _, directory_bytes, directory_at, comment_length = _ZIP_END.unpack_from(window, found.start())
        at = low + found.start()
        end = at + _ZIP_END.size + comment_length
        if end > size or _starts_archive(file, end):
            continue
        start = _zip64_start(file, at)
        if start is None:
            start = at - directory_bytes - directory_at
        if start == 0 or _follows_archive(file, start):  # otherwise it is a member of the archive
            return start
    return None


def _starts_archive(file: File, at: int) -> bool:
    """Whether the bytes at an offset are the signature of an archive, or as much of it as the file has."""
    head = _read(file, len(_ZIP_SIGNATURE), at)
    return bool(head) and _ZIP_SIGNATURE.startswith(head)


def _follows_archive(file: File, at: int) -> bool:
    """Whether an end record without a comment ends at this offset."""
    return at >= _ZIP_END.size and _read(file, 4, at - _ZIP_END.size) == b"PK\x05\x06"


def _zip64_start(file: File, at: int) -> int | None:
    """Return where the archive whose end record is at `at` begins, or None if it has no zip64 records."""
    locator_at = at - _ZIP64_LOCATOR.size
    if locator_at < _ZIP64_END_BYTES:
        return None
    locator = _read(file, _ZIP64_LOCATOR.size, locator_at).ljust(_ZIP64_LOCATOR.size)  # the file may have shrunk
    signature, stated_at = _ZIP64_LOCATOR.unpack(locator)
    if signature != b"PK\x06\x07":
        return None
    if stated_at < locator_at:
        record = _read(file, 12, stated_at)  # the signature, and the length of the rest
        if record.startswith(b"PK\x06\x06") and stated_at + 12 + int.from_bytes(record[4:], "little") == locator_at:
            return 0
    return locator_at - _ZIP64_END_BYTES - int(stated_at)


# HDF5: HDF5 File Format Specification 3.0, II.A, "Format Signature and Superblock"

# By superblock version, the positions of: the size of offsets, the consistency flags, the base address.
_SUPERBLOCKS = {0: (13, 20, 24), 1: (13, 20, 28), 2: (9, 11, 12), 3: (9, 11, 12)}


def _check_hdf5(file: File, size: int) -> State:
    """Compare the size with the end-of-file address, and read the flag that is set while a writer has the file open."""
    head = _read(file, HEAD_BYTES, 0)
    if len(head) < HEAD_BYTES:
        return State.CUT
    version = head[8]
    if version not in _SUPERBLOCKS:
        return State.UNKNOWN
    width_at, flags_at, base_at = _SUPERBLOCKS[version]
    width = head[width_at]
    end = int.from_bytes(head[base_at + 2 * width : base_at + 3 * width], "little")
    if head[flags_at] & 1:  # before version 3 the flag is unspecified, and old libraries left it set
        return State.UNCLOSED if version == 3 or end != size else State.UNKNOWN
    return State.CUT if end > size else State.WHOLE


# npy: numpy/lib/format.py (NEP 1)

_NPY_HEADER_MAX = 1 << 16  # a longer one describes a structured type
_NPY_TYPE = re.compile(rb"'descr': '[<>|=]([biufcmMSUV])([0-9]{1,9})")
_NPY_SHAPE = re.compile(rb"'shape': \(((?:[0-9]{1,19}L?,? ?){0,64})\)")


def _check_npy(file: File, size: int) -> State:
    """Compare the size with the header's shape and type."""
    head = _read(file, 12, 0)
    header_at = 10 if head[6:7] == b"\x01" else 12
    data_at = header_at + int.from_bytes(head[8:header_at], "little")
    if data_at > size:
        return State.CUT
    header = _read(file, min(data_at - header_at, _NPY_HEADER_MAX), header_at)
    if b"'descr': '|O'" in header:
        return _check_pickle(file, size, data_at)
    kind, shape = _NPY_TYPE.search(header), _NPY_SHAPE.search(header)
    if kind is None or shape is None:
        return State.UNKNOWN
    item_bytes = int(kind[2]) * (4 if kind[1] == b"U" else 1)
    items = math.prod(map(int, re.findall(rb"[0-9]+", shape[1])))
    return State.CUT if data_at + items * item_bytes > size else State.WHOLE


# Parquet: https://parquet.apache.org/docs/file-format/


def _check_parquet(file: File, size: int) -> State:
    """Check that the file ends with the length of its footer and with its signature."""
    tail = _read(file, 8, max(0, size - 8))
    footer_bytes = int.from_bytes(tail[:4], "little")
    return State.WHOLE if tail[4:] == b"PAR1" and footer_bytes + 12 <= size else State.CUT


# pickle, from protocol 2: Lib/pickletools.py and PEP 3154

OPCODES_MAX = 2_000  # about 2 ms; from protocol 4, one opcode skips a frame of 64 KiB
_PICKLE_HEADERS = [bytes([0x80, protocol]) for protocol in range(2, 6)]
# The protocol, and a frame or an opcode that begins a container, an object or a torch.save from before 1.6.
_PICKLE_START = re.compile(rb"\x80[\x02\x03][\]}(c\x8a]|\x80[\x04\x05][\x95\]}(]")
_LEGACY_TORCH_MAGIC = (0x1950A86A20F9469CFC6C).to_bytes(10, "little")  # torch/serialization.py, _legacy_save
_LEGACY_TORCH_PICKLES = 5  # that number, a version, the machine's types, the object, and the keys of its tensors
_STOP, _FRAME = b".", b"\x95"
_FULL_FRAME_BYTES = 64 << 10  # Lib/pickle.py, _FRAME_SIZE_TARGET
_LINE_BYTES_MAX = 1024  # the arguments that end with a newline are names and numbers
_ARGUMENT_BYTES = {each.code.encode("latin-1"): each.arg.n if each.arg else 0 for each in pickletools.opcodes}
_LENGTH_BYTES = {
    pickletools.TAKEN_FROM_ARGUMENT1: 1,
    pickletools.TAKEN_FROM_ARGUMENT4: 4,
    pickletools.TAKEN_FROM_ARGUMENT4U: 4,
    pickletools.TAKEN_FROM_ARGUMENT8U: 8,
}


def _check_pickle(file: File, size: int, at: int = 0) -> State:
    """Skip from opcode to opcode, and check that a STOP ends the file. If that takes too long, check the last byte."""
    ends_with_stop = _read(file, 1, size - 1) == _STOP
    by_last_byte = State.UNKNOWN if ends_with_stop else State.CUT
    start = _read(file, 4096, at)
    if _LEGACY_TORCH_MAGIC in start[:32]:
        return _check_legacy_torch(file, size, at)
    if b"joblib.numpy_pickle" in start:  # it puts the bytes of arrays between the opcodes
        return by_last_byte
    for _ in range(OPCODES_MAX):
        if at >= size:
            return State.CUT
        opcode = _read(file, 1, at)
        if opcode not in _ARGUMENT_BYTES:
            return State.UNKNOWN if ends_with_stop or not _follows_joblib_array(file, at) else State.CUT
        end = _after_opcode(file, opcode, at + 1)
        if end is None:
            return by_last_byte
        if opcode == _FRAME and end <= size and _is_last_frame(file, end):
            if end == size and end - at >= _FULL_FRAME_BYTES:  # a full frame may end with a number that equals STOP
                return State.UNKNOWN
            opcode = _STOP
        at = end
        if opcode == _STOP and at == size:
            return State.WHOLE
        if opcode == _STOP and _read(file, 2, at) not in _PICKLE_HEADERS:
            return State.UNKNOWN  # other data follows
    return by_last_byte


def _check_legacy_torch(file: File, size: int, at: int) -> State:
    """Find a cut within the pickles of a `torch.save` in the format from before 1.6.

    The tensors follow them as raw bytes, so such a file is never known to be whole. The writer flushes after the last
    pickle, where a kill therefore often ends the file.
    """
    pickles = 0
    for _ in range(OPCODES_MAX):
        if at >= size:
            return State.CUT
        opcode = _read(file, 1, at)
        end = _after_opcode(file, opcode, at + 1) if opcode in _ARGUMENT_BYTES else None
        if end is None or opcode == _FRAME:  # a frame hides its STOP
            break
        at = end
        pickles += opcode == _STOP
        if pickles == _LEGACY_TORCH_PICKLES or (opcode == _STOP and at == size):
            break
    return State.UNKNOWN


def _after_opcode(file: File, opcode: bytes, at: int) -> int | None:
    """Return the offset after the argument that begins at `at`, or after the frame. None if a line is too long."""
    count = _ARGUMENT_BYTES[opcode]
    width = 8 if opcode == _FRAME else _LENGTH_BYTES.get(count, 0)
    if width:
        return at + width + int.from_bytes(_read(file, width, at), "little")
    if count != pickletools.UP_TO_NEWLINE:
        return at + count
    lines = _read(file, _LINE_BYTES_MAX, at).split(b"\n")[: 2 if opcode in b"ci" else 1]  # a module and a name
    length = sum(len(line) + 1 for line in lines)
    return at + length if length <= _LINE_BYTES_MAX else None


def _is_last_frame(file: File, at: int) -> bool:
    """Whether the frame that ends at `at` has the byte of STOP last, and no other frame follows it."""
    around = _read(file, 10, at - 1)
    is_followed = around[1:2] == _FRAME and not any(around[6:])
    return around.startswith(_STOP) and not is_followed


def _follows_joblib_array(file: File, at: int) -> bool:
    """Whether joblib's padding begins here: its length, and that many bytes 0xFF (joblib/numpy_pickle.py)."""
    padding = _read(file, 17, at)
    return bool(padding) and 0 < padding[0] <= 16 and padding[1:].startswith(b"\xff" * padding[0])


_CHECKS = {
    _ZIP_SIGNATURE: _check_zip,
    b"\x89HDF\r\n\x1a\n": _check_hdf5,
    b"\x93NUMPY": _check_npy,
    b"PAR1\x15": _check_parquet,  # a Thrift structure follows the signature, whereas text may begin with PAR1 too
}
# The usual endings of these formats. Such a file is never empty when it is whole.
ENDINGS = (
    *(".safetensors", ".pt", ".pth", ".ckpt", ".pth.tar", ".pt.tar", ".keras", ".zip", ".npz"),
    *(".h5", ".hdf5", ".npy", ".parquet", ".pkl", ".pickle", ".joblib"),
)
