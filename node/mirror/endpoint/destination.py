"""The directory that a sync writes to: its lock, its bookkeeping files, the mirror that owns it, and its contents."""

from __future__ import annotations

import errno
import fcntl
import os
import re
import stat
from contextlib import ExitStack, suppress
from hashlib import sha256

from node.mirror.endpoint.access import STATE, WRITE, Access
from node.mirror.endpoint.channel import ChannelBrokenError, EndpointError, Head
from node.mirror.endpoint.disk import digest_of
from node.mirror.endpoint.folder import READING, Folder, descend, is_git_index
from node.mirror.endpoint.index import Row, SyncIndex
from node.mirror.endpoint.sender import SyncOptions

A_FOLDER, A_LINK = "folder", "link:"  # stored instead of a digest
OWNER = "owner"
_FORBIDDEN = re.compile(rf"\0|/(?:\.?\.?|\.spore)/|{re.escape(STATE)}/", re.IGNORECASE)


def options_of(request: Head) -> SyncOptions:
    return SyncOptions(*(bool(request.get(name)) for name in SyncOptions._fields))


def shortened(name: str) -> str:
    """Shorten a file name, so that a suffix of 55 bytes still fits."""
    encoded = os.fsencode(name)
    return name if len(encoded) <= 200 else encoded[:180].decode(errors="ignore") + sha256(encoded).hexdigest()[:16]


def beside(path: str) -> str:
    above, name = os.path.split(path)
    return os.path.join(above, f".{shortened(name)}{STATE}")


def owner_of(path: str) -> str:
    """Return the user and source path whose mirror writes to `path`, or "" if there is none."""
    return _owner_in(f"{path}/{STATE}") or _owner_in(beside(path))


def _owner_in(state: str) -> str:
    with suppress(OSError), open(os.open(f"{state}/{OWNER}", READING), "rb") as file:
        return os.fsdecode(file.read(8192))
    return ""


class Destination:
    """The directory that a sync writes to. `enter` opens it (`folder`) and its bookkeeping directory (`state`)."""

    folder: Folder
    state: int

    def __init__(self, request: Head, access: Access) -> None:
        self.access, self.options = access, options_of(request)
        path, single = access.expand(request["path"]), request["file"]
        if not single and os.path.isfile(access.resolve(path, WRITE)):
            raise EndpointError(f"{path} is a file, but the source is a directory; choose another destination")
        if not single or path.endswith("/") or os.path.isdir(path):
            path = os.path.join(path, request["name"])
        self.path = access.resolve(path, WRITE)
        if os.path.lexists(self.path) and os.path.isdir(self.path) == single:
            kind = "directory" if single else "file"
            raise EndpointError(f"{self.path} is a {kind}, but the source is not; choose another destination")
        self.root, self._only = os.path.split(self.path) if single else (self.path, "")
        self.whole = self.options.whole and not single
        self._narrows = not single and access.narrows_below(self.path, WRITE)
        if (self.whole or single) and (self._narrows or access.right(os.path.dirname(self.path)) < WRITE):
            raise EndpointError(f"{self.path} may not be replaced as a whole; choose a destination inside it")
        apart = single or self.whole or os.path.isdir(beside(self.path))
        self.state_path = beside(self.path) if apart else f"{self.path}/{STATE}"
        self.who = access.who or str(request["who"])
        self.owner = f"{self.who}:{request['source']}"
        shared = request.get("shared") and not access.guest
        self.writer = _writer_of(request["source"] if shared else self.owner)
        self._source, self._source_inode = request["source"], request.get("inode")
        self._mode = request["mode"] & 0o777 | 0o700
        self._entered = False
        self._free: set[str] = set()  # directories known not to be inside another user's mirror
        self.index = SyncIndex()
        self.exists = True

    def enter(self, stack: ExitStack) -> None:
        """Lock the destination for one batch, waiting if it is locked. A dry run creates and locks nothing."""
        dry, first = self.options.dry, not self._entered
        self._entered = True
        if first and self.access.guest:
            self._require_free(self.root)
        if first and not dry:
            self._make()
        try:
            with suppress(*([FileNotFoundError] if dry else [])):
                self.state = descend(None, self.state_path)
                stack.callback(os.close, self.state)
                if not dry:
                    self._lock(stack)
                self.index.catch_up(self.state)
            self.folder = stack.enter_context(Folder(descend(None, self.root), self._only))
        except FileNotFoundError:
            if not dry:
                raise ChannelBrokenError(f"{self.path} was removed at the destination and will be recreated") from None
            self.exists = False
        if self.index.coming and not dry:
            self._recover()
        if self.options.mirror and (first or not dry):  # a dry run does not record its takeover
            self._claim(first)

    def _make(self) -> None:
        above, name = os.path.split(self.path)
        if not os.path.lexists(self.path):
            with Folder(descend(None, above, make=True)) as parent, suppress(FileExistsError):
                if not self._only:
                    os.mkdir(name, self._mode, dir_fd=parent.descriptor)
        # the state is inside the directory if it was mirrored without `--whole`
        if self.whole and not os.path.lexists(self.state_path):
            with Folder(descend(None, above)) as parent, suppress(FileNotFoundError):
                apart = os.path.basename(self.state_path)
                os.rename(STATE, apart, src_dir_fd=parent.inner(name), dst_dir_fd=parent.descriptor)
        with Folder(descend(None, self.state_path, make=True)) as state:
            if state.status(".gitignore") is None:
                _write(state.descriptor, ".gitignore", b"*\n")

    def _lock(self, stack: ExitStack) -> None:
        lock = os.open("lock", os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600, dir_fd=self.state)
        stack.callback(os.close, lock)
        fcntl.flock(lock, fcntl.LOCK_EX)

    def _claim(self, first: bool) -> None:
        owner = _owner_in(self.state_path)
        if owner not in ("", self.owner):
            login = owner[: -len(self._source) - 1] if owner.endswith(f":{self._source}") else ""
            only_host_differs = bool(login) and login.rpartition("@")[0] == self.who.rpartition("@")[0]
            # Node names do not change by themselves, but the host name of an SSH client does.
            same_folder = not self.access.who and self.index.disks.get("", -1) == self._source_inode
            if not (first and (self.options.take_over or (only_host_differs and same_folder))):
                raise EndpointError(
                    f"{self.path} is the mirror of {owner}; choose another destination, or pass --take-over"
                )
            if only_host_differs:
                self._inherit(_writer_of(owner))
        if owner != self.owner and not self.options.dry:
            _write(self.state, OWNER, os.fsencode(self.owner))

    def _inherit(self, writer: str) -> None:
        """Take over the files sent under another host name. They are `found`, because that may be another machine."""
        if self.options.dry:
            self.writer = writer
            return
        rows = {path: row for path, row in self.index.rows.items() if row.writer == writer}
        self.index.note(self.state, {path: row._replace(writer=self.writer, found=True) for path, row in rows.items()})

    def _recover(self) -> None:
        """After a crash during a commit, find out by digest which files were renamed into place."""
        rows = {}
        for path, (writer, digest) in self.index.coming.items():
            with suppress(OSError):
                status = self.folder.status(path)
                if status and self.digest(self.folder, path, status) == digest:
                    rows[path] = Row(writer, digest)
        self.index.note(self.state, rows)

    def require_writable(self, path: str, with_all_below: bool = False) -> None:
        if _FORBIDDEN.search(f"/{path}/"):
            raise OSError(errno.EPERM, "this name is not allowed")
        full = f"{self.root}/{path}"
        if self._narrows and (
            self.access.right(full) < WRITE or (with_all_below and self.access.narrows_below(full, WRITE))
        ):
            raise OSError(errno.EPERM, "the hosts file does not allow writing it")
        if self.access.guest:
            self._require_free(os.path.dirname(full))

    def _require_free(self, folder: str) -> None:
        if folder not in self._free:
            for above in self.access.folders_to(folder):
                owner = owner_of(above)
                if owner and not owner.startswith(f"{self.who}:"):
                    raise OSError(errno.EPERM, f"{above} is the mirror of {owner}")
            self._free.add(folder)

    def own_row(self, path: str) -> Row | None:
        row = self.index.rows.get(path)
        return row if row and row.writer == self.writer else None

    def stamp(self, status: os.stat_result) -> str:
        """Return a stat signature that changes with the content. `--whole` omits ctime, which linking changes."""
        if stat.S_ISDIR(status.st_mode):
            return A_FOLDER
        return f"{status.st_size:x}.{status.st_mtime_ns:x}.{status.st_ino if self.whole else status.st_ctime_ns:x}"

    def digest(self, folder: Folder, path: str, status: os.stat_result) -> str:
        """Return the digest of the current file, or "" if it is unreadable, which matches no digest."""
        row = self.index.rows.get(path)
        if row and row.stamp == self.stamp(status):
            return row.digest
        if stat.S_ISDIR(status.st_mode):
            return A_FOLDER
        if stat.S_ISLNK(status.st_mode):
            return A_LINK + folder.target(path)
        if stat.S_ISREG(status.st_mode):
            with suppress(PermissionError), open(folder.open(path), "rb", buffering=0) as file:
                return digest_of(file.fileno(), status.st_size)
        return ""

    def is_replaceable(self, path: str, digest: str) -> bool:
        """Return whether the file is as this sender wrote it, or is an index of git, which `git status` rewrites."""
        row = self.own_row(path)
        return row is not None and (row.digest == digest or is_git_index(path))


def _writer_of(owner: str) -> str:
    return sha256(os.fsencode(owner)).hexdigest()[:12]


def _write(folder: int, name: str, content: bytes) -> None:
    with open(os.open(name, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_NOFOLLOW, 0o644, dir_fd=folder), "wb") as file:
        file.write(content)
