"""A tar archive from somebody else, made a folder: nothing in it leaves that folder, or is a device."""

from __future__ import annotations

import os
import shutil
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO

from node.ipc.errors import EXIT_USAGE, CommandError

if TYPE_CHECKING:
    import tarfile


def unpack_archive(archive: BinaryIO, folder: Path) -> int:
    """Fill an empty folder from an archive, packed or not, which is read once; how many files it has."""
    import tarfile

    class Member(tarfile.TarInfo):
        @classmethod
        def fromtarfile(cls, source: tarfile.TarFile) -> Member:
            """`TarFile.next` takes a missing or garbled header for the end, which is a block of zeros."""
            try:
                return super().fromtarfile(source)
            except tarfile.HeaderError as error:
                if type(error).__name__ != "EOFHeaderError":
                    raise tarfile.ReadError(str(error)) from error
                raise

    files, links = 0, []
    try:
        with tarfile.open(fileobj=archive, mode="r|*", tarinfo=Member) as members:
            for member in members:
                name = os.path.normpath(member.name)
                if name == ".":
                    continue
                _check(member, name)
                path = folder / name
                path.parent.mkdir(parents=True, exist_ok=True)
                if member.isdir():
                    path.mkdir(exist_ok=True)
                elif member.issym():
                    links.append((path, member.linkname))
                elif member.islnk():
                    _link_again(folder, member, path)
                    files += 1
                else:
                    _write_file(members, member, path)
                    files += 1
    except (tarfile.TarError, EOFError) as error:
        raise CommandError(f"this is no whole tar archive ({error}); nothing was kept", EXIT_USAGE) from error
    except FileExistsError as error:
        raise CommandError(f"{error.filename} stands twice in the archive; nothing was kept", EXIT_USAGE) from None
    for path, leads_to in links:  # last, so that no file is written through one
        path.symlink_to(leads_to)
    return files


def _check(member: tarfile.TarInfo, name: str) -> None:
    from storage.archive.headers import Entry
    from storage.archive.layout import problem_of

    usable = member.isfile() or member.isdir() or member.issym() or member.islnk()
    said = Entry(name, 0, 0, "link" if member.issym() else "file", member.linkname)
    problem = problem_of(said) if usable else "is no file, folder or link"
    if problem:
        raise CommandError(f"{member.name[:80]!r} {problem}; nothing was kept", EXIT_USAGE)


def _link_again(folder: Path, member: tarfile.TarInfo, path: Path) -> None:
    """tar keeps a file with several names once. No symbolic link is made yet, so none leads out."""
    first = Path(os.path.normpath(folder / member.linkname))
    if not first.is_relative_to(folder) or not first.is_file():
        raise CommandError(f"{member.name[:80]!r} is a link out of the folder; nothing was kept", EXIT_USAGE)
    os.link(first, path)


def _write_file(members: tarfile.TarFile, member: tarfile.TarInfo, path: Path) -> None:
    content = members.extractfile(member)
    assert content is not None, "it is a file"
    with path.open("xb") as file:
        shutil.copyfileobj(content, file, 1 << 20)
        file.flush()
        os.fchmod(file.fileno(), mode_of(member.mode))


def mode_of(said: int) -> int:
    """A special bit, or a mode that shuts out its owner, is nothing to take from elsewhere."""
    umask = os.umask(0)  # it can only be read by setting it; no other thread runs here
    os.umask(umask)
    return (said | 0o400) & 0o777 & ~umask
