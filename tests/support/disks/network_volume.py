"""A FUSE volume that behaves like a provider's MooseFS. Needs root.

Times are whole seconds. `statvfs` describes a huge pool, and a write above the quota fails with EDQUOT. There are hard
links, but no clones, unnamed files, extended attributes, `fallocate` or flags for `rename`.

The server keeps the files in memory and speaks the protocol of linux/fuse.h. The path-based libraries would give each
hard link its own inode in the kernel, and MooseFS itself enforces a quota only after a delay.
"""

import ctypes
import errno
import os
import select
import stat
import struct
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path

POOL_BYTES = 1 << 50
BLOCK_BYTES = 4096
WRITE_BYTES_MAX = 128 * 1024
CACHE_SECONDS = 1  # for attributes, as in mfsmount
PROTOCOL = (7, 31)  # of Linux 5.4
BIG_WRITES = 1 << 5
SET_MODE, SET_UID, SET_GID, SET_SIZE, SET_ATIME, SET_MTIME = (1 << bit for bit in range(6))
REQUEST = struct.Struct("IIQQII8x")
RESPONSE = struct.Struct("IiQ")
UNANSWERED = {2, 36, 42}  # FORGET, INTERRUPT and BATCH_FORGET
OPERATIONS = {
    **{1: "lookup", 3: "getattr", 4: "setattr", 5: "readlink", 6: "symlink", 8: "mknod", 9: "mkdir", 10: "remove"},
    **{11: "remove", 12: "rename", 13: "link", 14: "open", 15: "read", 16: "write", 17: "statfs", 18: "release"},
    **{26: "init", 27: "open", 28: "readdir", 29: "release"},
}


@contextmanager
def network_volume(at: Path, quota_bytes: int) -> Iterator[None]:
    command = [sys.executable, "-I", "-S", __file__, at, str(quota_bytes)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as server:
        assert server.stdout.readline(), "the volume cannot be mounted"
        try:
            yield
        finally:
            server.communicate(b"stop")
    assert server.returncode == 0, "the volume's server has failed"


@dataclass
class Inode:
    number: int
    mode: int
    uid: int = 0
    gid: int = 0
    mtime: int = 0
    ctime: int = 0
    links: int = 0
    handles: int = 0
    content: bytearray = field(default_factory=bytearray)
    entries: dict[bytes, tuple[int, Inode]] = field(default_factory=dict)  # each with its offset for `readdir`

    def touch(self) -> None:
        self.mtime = self.ctime = int(time.time())

    def attributes(self) -> bytes:
        size = len(self.content)
        numbers = struct.pack("3Q3q12x", self.number, size, -(-size // 512), self.mtime, self.mtime, self.ctime)
        return numbers + struct.pack("4I4xI4x", self.mode, self.links, self.uid, self.gid, BLOCK_BYTES)

    def entry(self) -> bytes:
        return struct.pack("4Q8x", self.number, 0, CACHE_SECONDS, CACHE_SECONDS) + self.attributes()


class Server:
    """Each operation takes the inode and the body of a request. The kernel checks permissions and file types."""

    def __init__(self, quota_bytes: int) -> None:
        self._free_bytes = quota_bytes
        self._inodes = {1: Inode(1, stat.S_IFDIR | 0o777, links=1)}
        self._numbers = count(2)
        self._caller = (0, 0)

    def answer(self, request: bytes) -> bytes | None:
        _, opcode, unique, number, *self._caller = REQUEST.unpack_from(request)
        if opcode in UNANSWERED:
            return None
        if opcode not in OPERATIONS:
            return RESPONSE.pack(RESPONSE.size, -errno.ENOSYS, unique)
        try:
            body = getattr(self, OPERATIONS[opcode])(self._inodes.get(number), request[REQUEST.size :]) or b""
        except OSError as error:
            return RESPONSE.pack(RESPONSE.size, -error.errno, unique)
        return RESPONSE.pack(RESPONSE.size + len(body), 0, unique) + body

    def init(self, _inode, _body):
        return struct.pack("4I4x2I36x", *PROTOCOL, WRITE_BYTES_MAX, BIG_WRITES, WRITE_BYTES_MAX, 10**9)

    def statfs(self, _inode, _body):
        total = POOL_BYTES // BLOCK_BYTES
        free = total // 2
        return struct.pack("5Q3I28x", total, free, free, total, free, BLOCK_BYTES, 255, BLOCK_BYTES)

    # --- directories ---

    def lookup(self, parent, body):
        return self._child(parent, body[:-1]).entry()

    def mknod(self, parent, body):
        (mode,) = struct.unpack_from("I", body)
        return self._create(parent, body[16:-1], mode).entry()

    def mkdir(self, parent, body):
        (mode,) = struct.unpack_from("I", body)
        return self._create(parent, body[8:-1], stat.S_IFDIR | mode).entry()

    def symlink(self, parent, body):
        name, target = body[:-1].split(b"\0")
        inode = self._create(parent, name, stat.S_IFLNK | 0o777)
        inode.content[:] = target
        self._free_bytes -= len(target)
        return inode.entry()

    def link(self, parent, body):
        (number,) = struct.unpack_from("Q", body)
        self._add(parent, body[8:-1], self._inodes[number])
        return self._inodes[number].entry()

    def remove(self, parent, body):
        if self._child(parent, body[:-1]).entries:
            raise OSError(errno.ENOTEMPTY, "")
        self._drop(parent, body[:-1])

    def rename(self, parent, body):
        (number,) = struct.unpack_from("Q", body)
        target = self._inodes[number]
        old, new = body[8:-1].split(b"\0")
        if new in target.entries:
            self.remove(target, new + b"\0")
        self._add(target, new, self._child(parent, old))
        self._drop(parent, old)

    def readdir(self, parent, body):
        after, size = struct.unpack_from("8xQI", body)
        listing = bytearray()
        for name, (offset, inode) in parent.entries.items():
            if offset > after:
                listing += struct.pack("QQII", inode.number, offset, len(name), inode.mode >> 12)
                listing += name + bytes(-len(name) % 8)
        return listing[:size]  # the kernel ignores a truncated entry

    def _child(self, parent, name):
        if name not in parent.entries:
            raise OSError(errno.ENOENT, "")
        return parent.entries[name][1]

    def _create(self, parent, name, mode):
        inode = Inode(next(self._numbers), mode, *self._caller)
        inode.touch()
        self._inodes[inode.number] = inode
        self._add(parent, name, inode)
        return inode

    def _add(self, parent, name, inode):
        parent.entries[name] = (next(self._numbers), inode)
        parent.touch()
        inode.links += 1
        inode.ctime = parent.ctime

    def _drop(self, parent, name):
        _, inode = parent.entries.pop(name)
        parent.touch()
        inode.links -= 1
        inode.ctime = parent.ctime
        self._free_if_unused(inode)

    # --- files ---

    def getattr(self, inode, _body):
        self._require_used(inode)
        return struct.pack("Q8x", CACHE_SECONDS) + inode.attributes()

    def setattr(self, inode, body):
        self._require_used(inode)
        valid, size, mtime, mode, uid, gid = struct.unpack_from("I12xQ16xq20xI4xII", body)
        if valid & SET_SIZE:
            self._resize(inode, size)
            inode.touch()
        if valid & SET_MTIME:
            inode.mtime = mtime
        if valid & SET_MODE:
            inode.mode = mode
        if valid & SET_UID:
            inode.uid = uid
        if valid & SET_GID:
            inode.gid = gid
        inode.ctime = int(time.time())
        return self.getattr(inode, body)

    def readlink(self, inode, _body):
        self._require_used(inode)
        return inode.content

    def open(self, inode, _body):
        self._require_used(inode)
        inode.handles += 1
        return bytes(16)

    def release(self, inode, _body):
        inode.handles -= 1
        self._free_if_unused(inode)

    def read(self, inode, body):
        offset, size = struct.unpack_from("8xQI", body)
        return inode.content[offset : offset + size]

    def write(self, inode, body):
        offset, size = struct.unpack_from("8xQI", body)
        self._resize(inode, max(len(inode.content), offset + size))
        inode.content[offset : offset + size] = body[40:]
        inode.touch()
        return struct.pack("I4x", size)

    def _resize(self, inode, size):
        growth = size - len(inode.content)
        if growth > max(self._free_bytes, 0):
            raise OSError(errno.EDQUOT, "")
        self._free_bytes -= growth
        inode.content[size:] = bytes(max(growth, 0))

    def _free_if_unused(self, inode):
        if not inode.links and not inode.handles:
            self._resize(inode, 0)

    def _require_used(self, inode):
        """Make the kernel resolve a path again if its file has just been deleted or replaced."""
        if not inode.links and not inode.handles:
            raise OSError(errno.ESTALE, "")


def serve(at: bytes, quota_bytes: int) -> None:
    """Serve until standard input has data or is closed, so that a killed test leaves no mount."""
    libc = ctypes.CDLL(None, use_errno=True)
    device = os.open("/dev/fuse", os.O_RDWR | os.O_NONBLOCK)
    options = b"fd=%d,rootmode=40000,user_id=0,group_id=0,allow_other,default_permissions" % device
    assert libc.mount(b"mfs#test:9421", at, b"fuse", 0, options) == 0, os.strerror(ctypes.get_errno())
    server = Server(quota_bytes)
    try:
        print("mounted", flush=True)
        while sys.stdin not in select.select([device, sys.stdin], [], [])[0]:
            with suppress(BlockingIOError, FileNotFoundError):  # the caller has been killed
                if response := server.answer(os.read(device, WRITE_BYTES_MAX + BLOCK_BYTES)):
                    os.write(device, response)
    finally:
        os.close(device)
        libc.umount2(at, 2)  # MNT_DETACH


if __name__ == "__main__":
    serve(os.fsencode(sys.argv[1]), int(sys.argv[2]))
