"""Decides which files of a watched directory are excluded: by `.sporeignore` files, or else by the defaults."""

import errno
import os
from collections.abc import Callable, Iterator
from functools import lru_cache
from pathlib import Path
from typing import Literal, NamedTuple

from node.base.files.gitignore import Patterns
from node.base.files.ignore_text import lines_of
from protocol.names import HELD_FOLDER
from storage.portable.descriptors import open_descriptor
from storage.portable.no_follow import FOLDER_FLAGS
from storage.snapshots.entries import ASIDE, RESTORING
from storage.snapshots.listing import joined

OWN_FOLDERS = frozenset((RESTORING, ASIDE, HELD_FOLDER))
IGNORE_FILE = ".sporeignore"
FILE_BYTES_MAX = 1 << 20  # per ignore file: 20,000 lines, each of which is tried on every new name

# Only what a tool recreates by itself. A name that could be a user's data, such as `cache` or `env`, is not listed.
REGENERATED = (
    *(".git", ".hg/", ".svn/", "__pycache__/", ".cache/", ".mypy_cache/", ".pytest_cache/", ".ruff_cache/"),
    *(".ipynb_checkpoints/", ".tox/", ".nox/", ".venv/", "node_modules/", ".DS_Store", ".*.sw[a-px]", ".#*"),
    ".nfs[0-9a-f][0-9a-f][0-9a-f][0-9a-f]*",
    "lost+found/",
)
ENV_FILES = (".env", ".env.*", "!.env.example", "!.env.sample", "!.env.template")
# The files in which tools keep credentials. Not even a directory that the user has named is stored with them.
_CREDENTIALS = (
    *ENV_FILES,
    *(".envrc", ".netrc", ".pypirc", ".npmrc"),
    *("token", "!token/", "stored_tokens"),  # in Hugging Face's HF_HOME, which may be any directory
    *(".git-credentials", ".ssh/", ".aws/", ".azure/", ".gnupg/", ".kube/", "**/.config/gcloud/", ".huggingface/"),
    *("id_rsa", "id_dsa", "id_ecdsa", "id_ed25519", "*.pem", "*.p12", "credentials.json", "kaggle.json"),
)
# A bare `*token*` or `*key*` would also match vocabularies and data sets, such as `tokens.txt` and `id_to_token.json`.
_SECRET_STEMS = (
    *("secret", "secrets", "*[._-]secrets", "client_secret*", "credentials", "*[._-]credentials", "password"),
    *("token", "hf[_-]token", "huggingface[_-]token", "github[_-]token", "*wandb[_-]key", "*wandb[_-]token"),
    *("*access[_-]token", "*api[_-]token", "*auth[_-]token", "*service[_-]account*"),
    *("*api[_-]key", "*api[_-]keys", "*apikey", "*access[_-]key", "*private[_-]key", "*deploy[_-]key"),
)
_SETTINGS_ENDINGS = ("", ".txt", ".json", ".yaml", ".yml", ".toml", ".ini")
# All names of secrets. spore stores none of these where it chooses the files itself.
SECRETS = (
    *(stem + ending for stem in _SECRET_STEMS for ending in _SETTINGS_ENDINGS),
    *("*.env", "*.key", "*.pfx", "*.ppk", "*.jks", "*.keystore", "*.kdbx", "*.tfvars", "*.tfstate", "*.ovpn"),
    *(".hf_token", ".pgpass", ".htpasswd", ".s3cfg", ".boto", "kubeconfig", "rclone.conf"),
    *("!*/", "secrets/"),  # the names above are those of files
    *_CREDENTIALS,
)
# A directory named `models` or `games` is often a package of the user's project.
SOURCE_CODE = (
    *("*.py", "*.py[cioxd]", "*.ipynb", "*.sh", "*.[chr]", "*.cc", "*.[ch]pp", "*.cu", "*.cuh", "*.o", "*.so", "*.rs"),
    *("*.go", "*.java", "*.kt", "*.scala", "*.cs", "*.swift", "*.[jt]s", "*.[jt]sx", "*.jl", "*.lua", "*.rb"),
    *("Makefile", "CMakeLists.txt", "Dockerfile", "*.egg-info/", "site-packages/"),
)
UNFINISHED = ("*.part", "*.partial", "*.temp", "*.crdownload", "*.lock", "*~")
ENVIRONMENT_MARKS = ("pyvenv.cfg", "conda-meta")  # in the top directory of a virtual environment (PEP 405; conda)
# All that a virtual environment has at its top (PEP 405). Its links lead to the system's Python.
ENVIRONMENT = {"pyvenv.cfg", "bin", "etc", "include", "lib", "lib64", "share", ".gitignore", ".lock", "CACHEDIR.TAG"}
CONDA_ENVIRONMENT = ("conda-meta", "condabin", "compiler_compat", "libexec", "man", "sbin", "ssl", "*-conda*-linux-gnu")
NODE_MARKS = ("manifest.db", "identity/node.key")  # a data directory of spore has both

# The ignore files in effect, innermost first. Each comes with the length of its directory's prefix in a path.
Scope = tuple[tuple[int, Patterns], ...]
Exclusion = Literal["", "ignored", "secret"]
Matters = Callable[[str, os.DirEntry[str]], bool]  # any other entry is skipped, without the cost of the ignore rules

_SECRETS = Patterns(SECRETS, any_case=True)
_DEFAULTS = Patterns((*REGENERATED, *_CREDENTIALS))
_LEFT_OUT = Patterns((*SECRETS, *REGENERATED, *SOURCE_CODE, *UNFINISHED), any_case=True)
_INSTALLED = Patterns((*ENVIRONMENT, *CONDA_ENVIRONMENT))
# Only git's repositories are checked for unpushed work, and users also save files in `.venv` and `.cache`.
_REGENERATED_IN_ROOT = Patterns((*REGENERATED, "*.py[co]", "*.egg-info/", "!.hg/", "!.svn/", "!.venv/", "!.cache/"))


@lru_cache(maxsize=1024)  # every scan rereads the files
def _compiled(content: bytes) -> Patterns:
    return Patterns(lines_of(content, f"its {IGNORE_FILE}"))


def scope_in(outer: Scope, folder: str, folder_fd: int) -> Scope:
    """Add a directory's ignore file to its parent's scope. Raises OSError if it is unreadable: it may list secrets.

    The scope has all ignore rules that apply in the directory. `exclusion` tests each of its entries against them.
    """
    try:
        fd = os.open(IGNORE_FILE, os.O_RDONLY | os.O_NONBLOCK, dir_fd=folder_fd)
    except FileNotFoundError:
        return outer
    with open(fd, "rb") as file:
        content = file.read(FILE_BYTES_MAX + 1) or b""
    if len(content) > FILE_BYTES_MAX:
        raise OSError(errno.EFBIG, f"its {IGNORE_FILE} has more than {FILE_BYTES_MAX:,} bytes; shorten it")
    prefix = f"{folder}/" if folder else ""
    return ((len(prefix), _compiled(content)), *outer)


def exclusion(scope: Scope, path: str, is_folder: bool, folder_fd: int) -> Exclusion:
    """Return why an entry of the directory `folder_fd` is excluded from snapshots, or "" if it is included.

    The first rule that applies decides: spore's own directories, the innermost ignore file with a matching line, the
    default patterns, and virtual environments. A `!` line in an ignore file therefore overrides the defaults.
    """
    name = path.rpartition("/")[2]
    if name in OWN_FOLDERS:
        return "ignored"
    is_data_directory = is_folder and all(_contains(folder_fd, name, mark) for mark in NODE_MARKS)
    if is_data_directory:
        return "ignored"
    for prefix_length, patterns in scope:
        is_ignored = patterns.ignores(path[prefix_length:], is_folder)  # None if no line matches
        if is_ignored is not None:
            return "ignored" if is_ignored else ""
    if _DEFAULTS.ignores(path, is_folder):
        return "secret" if is_secret(path, is_folder) else "ignored"
    is_environment = is_folder and any(_contains(folder_fd, name, mark) for mark in ENVIRONMENT_MARKS)
    return "ignored" if is_environment else ""


def is_secret(path: str, is_folder: bool) -> bool:
    """Whether an entry is named like a secret. The caller asks about its parents."""
    return _SECRETS.ignores(path, is_folder) is True


def has_rule(scope: Scope, path: str, is_folder: bool) -> bool:
    """Whether a line of an ignore file includes or excludes an entry, so that no default applies to it."""
    return any(patterns.ignores(path[prefix_length:], is_folder) is not None for prefix_length, patterns in scope)


def is_regenerated(root: str, path: str, is_folder: bool) -> bool:
    """Whether a tool recreates an entry below a node's root. The root's own `bin` and `lib` may be the user's."""
    if _REGENERATED_IN_ROOT.ignores(path, is_folder):
        return True
    folder, _, name = path.rpartition("/")
    return bool(folder and _INSTALLED.ignores(name, is_folder)) and is_environment(os.path.join(root, folder))


def is_left_out(path: str, is_folder: bool) -> bool:
    """Whether an entry of the root that no kind names is regenerated, secret, source code or unfinished."""
    return bool(_LEFT_OUT.ignores(path, is_folder))


def is_environment(folder: str) -> bool:
    """Whether a directory is a virtual environment, and not a checkout in which one was created."""
    has_mark = any(os.path.exists(f"{folder}/{mark}") for mark in ENVIRONMENT_MARKS)
    return has_mark and not os.path.exists(f"{folder}/.git")


class _Found(NamedTuple):
    path: str
    entry: os.DirEntry[str]
    scope: Scope  # of its directory
    why_excluded: Exclusion


def _any_entry(path: str, entry: os.DirEntry[str]) -> bool:
    return True


def _entries(root: str, folder: str, outer: Scope, matters: Matters) -> Iterator[_Found]:
    with open_descriptor(os.path.join(root, folder), FOLDER_FLAGS) as fd:
        scope = scope_in(outer, folder, fd)
        for entry in list(os.scandir(fd)):
            path = joined(folder, entry.name)
            if matters(path, entry):
                yield _Found(path, entry, scope, exclusion(scope, path, entry.is_dir(follow_symlinks=False), fd))


def _walk(
    root: str,
    top: str = "",
    outer: Scope = (),
    matters: Matters = _any_entry,
    enters: Callable[[str], bool] = lambda folder: True,
    on_error: Callable[[str, OSError], None] = lambda folder, error: None,
) -> Iterator[_Found]:
    """Yield the entries below `top`, without the contents of excluded directories."""
    stack = [(top, outer)]
    while stack:
        folder, inherited = stack.pop()
        try:
            for found in _entries(root, folder, inherited, matters) if enters(folder) else ():
                yield found
                if not found.why_excluded and found.entry.is_dir(follow_symlinks=False):
                    stack.append((found.path, found.scope))
        except OSError as error:
            on_error(folder, error)


def included_entries(
    root: str, folder: str, outer: Scope, matters: Matters
) -> Iterator[tuple[str, os.DirEntry[str], Scope]]:
    """Yield a directory's entries that a snapshot would contain, each with its path and scope. Raises OSError."""
    entries = _entries(root, folder, outer, matters)
    return ((path, entry, scope) for path, entry, scope, why_excluded in entries if not why_excluded)


def included_below(
    root: str, matters: Matters = _any_entry, enters: Callable[[str], bool] = lambda folder: True
) -> Iterator[tuple[str, os.DirEntry[str]]]:
    """Yield all that a snapshot would contain, each directory before its contents. Unreadable ones count as empty.

    `enters` is called once for each directory, also for the top one, and says whether to list it. It may raise OSError.
    """
    entries = _walk(root, matters=matters, enters=enters)
    return ((found.path, found.entry) for found in entries if not found.why_excluded)


def why_rules_are_refused(root: str) -> str:
    """Name an ignore file in a tree that is not UTF-8, or return "". Other errors are left to the scans."""
    errors: dict[str, OSError] = {}
    for _ in _walk(root, matters=lambda path, entry: entry.is_dir(follow_symlinks=False), on_error=errors.__setitem__):
        pass
    for folder, error in errors.items():
        if error.errno == errno.EILSEQ:
            return f"{Path(root, folder)}: {error.strerror}"
    return ""


def excluded_below(root: str, top: str, outer: Scope) -> set[str]:
    """Return the excluded files and directories below `top`, without the contents of those directories.

    Nothing counts as excluded in a directory that cannot be read, which the scan reports.
    """
    return {found.path for found in _walk(root, top, outer) if found.why_excluded}


def _contains(folder_fd: int, name: str, inside: str) -> bool:
    """Whether the subdirectory `name` has an entry at the relative path `inside`."""
    return os.access(f"{name}/{inside}", os.F_OK, dir_fd=folder_fd)
