"""Operations on the paths of a listing. They are relative to the watched directory, which itself has the path ""."""

from collections.abc import Container, Iterable
from itertools import accumulate


def parent_of(path: str) -> str:
    return path.rpartition("/")[0]


def name_of(path: str) -> str:
    return path.rpartition("/")[2]


def with_parents(path: str) -> list[str]:
    """Return `["a", "a/b", "a/b/c"]` for "a/b/c"."""
    return list(accumulate(path.split("/"), "{}/{}".format))


def with_all_parents(paths: Iterable[str]) -> set[str]:
    """Return these paths and all directories that contain them, including the watched one."""
    found: set[str] = set()
    for path in paths:
        found.update(("", *with_parents(path)))
    return found


def is_within(path: str, top: str) -> bool:
    """Whether a path is `top` or is below it."""
    return not top or path == top or path.startswith(f"{top}/")


def is_within_any(path: str, tops: Container[str]) -> bool:
    """Whether a path is one of `tops`, or is below one of them."""
    return any(above in tops for above in ("", *with_parents(path)))
