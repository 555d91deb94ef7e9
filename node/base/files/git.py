"""Asks git what a checkout tracks, and which of its files and commits exist nowhere else.

A repository's configuration can name programs, and its owner need not be the agent's user. So only commands that read
the index, refs and objects are run. `git status` would run the repository's filters, and trusts `assume-unchanged`.
"""

import hashlib
import os
import re
import subprocess
from contextlib import suppress
from pathlib import Path
from typing import Any

from node.base.host.tcp import LOOPBACK
from storage import presence
from storage.mounts import RCLONE, network_file_system

GIT_SECONDS_MAX = 60
TEXT_BYTES_MAX = 16 << 20  # larger files are not read into memory to convert their line ends

# Shallow and single-branch clones have fetched commits that no remote branch reaches: gitrepository-layout(5).
_FETCHED = {  # a commit and its source
    "FETCH_HEAD": r"^(\w+)\t.*?\t(?:.*?' of )?(.*)$",
    "logs/HEAD": r"^0+ (\w+) [^\t]*\tclone: from (.*)$",
}
_HOST = re.compile(r"(?:[\w+]+://)?(?:[^/@]*@)?\[?((?<=\[)[^\]]+|[^/:]*)")
_MADE_HERE = r"^\w+ (\w+) [^\t]*\t(?!clone|checkout|reset)"  # in `logs/HEAD`

# A partial clone runs configured programs to fetch missing objects: git-upload-pack(1). git before May 2024 lacks the
# first variable. It runs `git remote-NAME` for an allowed protocol, even an empty one, but no alias can contain "_".
_NO_FETCH = {"GIT_NO_LAZY_FETCH": "1", "GIT_ALLOW_PROTOCOL": "_"}
_NO_PROGRAMS = ("-c", "core.fsmonitor=", "-c", "help.autocorrect=0")


def run_git(top: str, *arguments: str, given: str = "") -> str:
    """Return git's output. Raises OSError if git is missing or fails."""
    command = ["git", "-C", top, *_NO_PROGRAMS, *arguments]
    env = {name: os.environ[name] for name in os.environ.keys() - {"GIT_DIR", "GIT_WORK_TREE", "GIT_INDEX_FILE"}}
    env |= _NO_FETCH
    try:
        done = subprocess.run(
            command, input=given.encode(), capture_output=True, env=env, check=False, timeout=GIT_SECONDS_MAX
        )
    except FileNotFoundError:
        raise OSError("git is not installed") from None
    except subprocess.TimeoutExpired:
        raise OSError("git did not answer in time") from None
    if done.returncode:
        raise OSError(done.stderr.decode(errors="replace").partition("\n")[0] or "git has failed")
    return os.fsdecode(done.stdout)


class Repository:
    """The repository of the working tree at `top`. All methods raise OSError."""

    def __init__(self, top: str, directory: str = ".git") -> None:
        self._top = top
        self._directory = directory

    def _run(self, *arguments: str, given: str = "") -> str:
        """git reads a repository that is named explicitly whoever owns it, and does not fall back to an outer one."""
        return run_git(self._top, f"--git-dir={self._directory}", "--work-tree=.", *arguments, given=given)

    def path_of(self, name: str) -> Path:
        """Return the path of one of git's files, which a linked worktree or a submodule keeps elsewhere."""
        return Path(self._top, self._run("rev-parse", "--git-path", name).removesuffix("\n"))

    def staged(self) -> dict[str, str]:
        """Return the object id of each path in the index."""
        return _ids(self._run("ls-files", "-z", "--stage"), column=1)

    def committed(self) -> dict[str, str]:
        """Return the object id of each path in HEAD, which does not exist before the first commit."""
        head = self._run("rev-list", "-1", "--ignore-missing", "HEAD", "--").strip()
        return _ids(self._run("ls-tree", "-zr", head), column=2) if head else {}

    def unpushed(self, root: str) -> list[str]:
        """Name the branches, tags, stashes and submodules with commits that are known only on this machine."""
        urls = re.findall(r"^(.*)\t(.*) \((?:fetch|push)\)", self._run("remote", "-v"), re.MULTILINE)
        local = {name for name, url in urls if self._is_here(url, root)}
        remotes = [*(f"--exclude={name}/*" for name in local), "--remotes"]
        sources = [found for file, line in _FETCHED.items() for found in self._find(file, line)]
        fetched = "".join(f"^{commit}\n" for commit, url in sources if not self._is_here(url, root))
        if not local:  # git does not record the source of a shallow commit
            fetched += "".join(f"^{commit}\n" for commit in self._find("shallow", r"^\w+$"))

        def only_here(*refs: str) -> set[str]:
            listed = self._run("rev-list", "--ignore-missing", *refs, "--stdin", "--not", *remotes, given=fetched)
            return set(listed.split())

        commits = only_here("--exclude=refs/tags/*", "--exclude=refs/prefetch/*", "--all")
        commits |= only_here("--tags") & self._find("logs/HEAD", _MADE_HERE)  # git does not record a tag's origin
        refs = self._run("for-each-ref", "--format=%(refname:short) %(objectname) %(*objectname)").splitlines()
        names = [name for name, *targets in map(str.split, refs) if commits.intersection(targets)]
        if commits and not names:
            names.append("a detached HEAD")
        for objects in self.path_of("modules").glob("**/objects/pack"):  # a submodule need not be checked out
            module = objects.parents[1]
            if Repository(self._top, str(module)).unpushed(root):
                names.append(f"the submodule {module.name}")
        if presence.exists(self.path_of("annex")):
            names.append("git-annex")
        return names

    def _is_here(self, url: str, root: str) -> bool:
        """Whether a repository may be destroyed with this machine or with `root`. See "GIT URLS" in git-clone(1)."""
        url = url.removeprefix("file://")
        if ":" in url.partition("/")[0]:
            return LOOPBACK.fullmatch(_HOST.findall(url)[0]) is not None
        path = Path(self._top, os.path.expanduser(url)).resolve()
        is_inside = path.is_relative_to(root) or path.is_relative_to(self._top)
        return is_inside or network_file_system(path) in (None, RCLONE)  # rclone may have it only in its cache

    def _find(self, file: str, line: str) -> set[Any]:
        with suppress(FileNotFoundError):
            return set(re.findall(line, os.fsdecode(self.path_of(file).read_bytes()), re.MULTILINE))
        return set()


def _ids(listing: str, column: int) -> dict[str, str]:
    rows = (row.split("\t", 1) for row in listing.split("\0") if row)
    return {path: fields.split()[column] for fields, path in rows}


def has_content(path: str, blob_id: str) -> bool:
    """Whether a file or symlink is a checkout of this blob: verbatim, or with CRLF. Raises OSError.

    A pointer of Git LFS does not count, because it can be pushed without the content.
    """
    algorithm = "sha1" if len(blob_id) == 40 else "sha256"

    def is_blob(content: bytes) -> bool:
        return hashlib.new(algorithm, b"blob %d\0%b" % (len(content), content)).hexdigest() == blob_id

    if os.path.islink(path):
        return is_blob(os.fsencode(os.readlink(path)))
    with open(path, "rb") as file:
        size = os.fstat(file.fileno()).st_size
        if hashlib.file_digest(file, lambda: hashlib.new(algorithm, b"blob %d\0" % size)).hexdigest() == blob_id:
            return True
        file.seek(0)
        return size <= TEXT_BYTES_MAX and is_blob(file.read().replace(b"\r\n", b"\n"))
