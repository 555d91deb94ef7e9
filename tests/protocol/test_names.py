"""Every valid name maps to a path below the root and outside the reserved directories."""

import os
from unicodedata import category

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from protocol.names import (
    NAME_BYTES_MAX,
    OWN_FOLDER,
    PART_BYTES_MAX,
    PEERS_FOLDER,
    InvalidNameError,
    check_name,
    check_node,
    check_path,
    is_hidden,
    name_of,
    publication_path,
    publishable,
)

UNHURRIED = settings(deadline=None)  # a loaded machine is no failure
ROOT = "/srv/root"

anything = st.text(max_size=80) | st.lists(
    st.sampled_from(
        ["..", ".", "", "a", ".spore", "peers", "alpha", "\0", "~", "$HOME", "\\", "é", "\u2028", "x" * 300]
    ),
    max_size=6,
).map("/".join)
nodes = st.sampled_from(["alpha", "beta", "a.b-c_9"])


def is_below(path: str) -> bool:
    return os.path.normpath(os.path.join(ROOT, path)).startswith(ROOT + "/")


# --- paths ---

BAD_PATHS = {
    "": "1 to 1024 bytes",
    "/etc/passwd": "absolute",
    "//": "absolute",
    "..": "'..' is not allowed",
    "../x": "'..' is not allowed",
    "a/../../x": "'..' is not allowed",
    "a/..": "'..' is not allowed",
    ".": "'.' is not allowed",
    "a/./b": "'.' is not allowed",
    "a//b": "'' is not allowed",
    "a/": "'' is not allowed",
    "a\0b": "control character",
    "a\nb": "control character",
    "\x1b[31mred": "control character",
    "a\x7f": "control character",
    "a\x85b": "control character",
    "x" * 300: "more than 255 bytes",
    "é" * 150: "more than 255 bytes",
    "/".join(["x" * 200] * 6): "1 to 1024 bytes",
    "caf\udce9.bin": "not valid UTF-8",  # how Python shows a file name that is not UTF-8
    "\ud800": "not valid UTF-8",
}


@pytest.mark.parametrize("path", BAD_PATHS, ids=lambda path: repr(path[:20]))
def test_a_bad_path_is_refused_with_the_reason(path: str) -> None:
    with pytest.raises(InvalidNameError) as caught:
        check_path(path)
    said = str(caught.value)
    assert BAD_PATHS[path] in said
    assert "\n" not in said
    said.encode()  # it can be logged


@pytest.mark.parametrize(
    "path",
    ["a", "a/b/c.pth", "...", "..a", "a..", "a/.hidden", " ", "a b", "é/日本.db", "x" * 255, "-rf", "~root", "a\\..\\b",
     "a\u200bb", "a\u2028b", "/".join(["x" * 203] * 5) + "12345"],
    ids=lambda path: repr(path[:20]),
)  # fmt: skip
def test_a_plain_path_passes_unchanged(path: str) -> None:
    assert check_path(path) == path


def test_the_bounds_are_counted_in_bytes_and_are_inclusive() -> None:
    assert check_path("é" * 127 + "x") == "é" * 127 + "x"
    with pytest.raises(InvalidNameError):
        check_path("é" * 128)
    longest = "/".join(["x" * 203] * 5) + "12345"
    assert len(longest) == NAME_BYTES_MAX
    with pytest.raises(InvalidNameError):
        check_path(longest[:100] + "/" + longest[100:])


@pytest.mark.costly
@UNHURRIED
@given(anything)
def test_a_path_that_passes_stays_below_its_root(path: str) -> None:
    try:
        check_path(path)
    except InvalidNameError:
        return
    assert is_below(path)
    assert os.path.normpath(path) == path
    assert all(len(os.fsencode(part)) <= PART_BYTES_MAX for part in path.split("/"))
    assert not any(category(character) == "Cc" for character in path)


# --- names ---


@pytest.mark.parametrize("name", ["model/best.pth", "game/alpha/a/b.db", "a/b", "z9_-/x", "model/a/.spore/x"])
def test_a_whole_name_passes_unchanged(name: str) -> None:
    assert check_name(name) == name


@pytest.mark.parametrize(
    "name",
    ["model", "model/", "/model/x", "Model/x", "9model/x", "-/x", "mo del/x", "m" * 33 + "/x", "model/../x", "é/x",
     f"model/{OWN_FOLDER}", f"model/{OWN_FOLDER}/store", f"{OWN_FOLDER}/x"],
)  # fmt: skip
def test_a_name_without_a_kind_or_in_a_reserved_directory_is_refused(name: str) -> None:
    with pytest.raises(InvalidNameError):
        check_name(name)


@pytest.mark.parametrize("node", ["a", "alpha-1", "gh200.a_b", "9", "x" * 63])
def test_a_node_name_passes_unchanged(node: str) -> None:
    assert check_node(node) == node


@pytest.mark.parametrize("node", ["", "A", ".", "..", "a.", ".a", "-a", "a/b", "a b", "a\n", "x" * 64, "é"])
def test_a_bad_node_name_is_refused(node: str) -> None:
    with pytest.raises(InvalidNameError, match="a-z"):
        check_node(node)


# --- where a name is published ---


def test_a_cluster_wide_name_has_one_path_everywhere() -> None:
    name = name_of("model", "models/best.pth", "alpha", per_node=False)
    assert name == "model/models/best.pth"
    for own_node in ("alpha", "beta"):
        assert publication_path(name, "alpha", own_node, per_node=False) == "models/best.pth"


def test_a_per_node_name_is_published_below_peers_on_every_other_node() -> None:
    name = name_of("game", "games/first.db", "alpha", per_node=True)
    assert name == "game/alpha/games/first.db"
    assert publication_path(name, "alpha", "alpha", per_node=True) == "games/first.db"
    assert publication_path(name, "alpha", "beta", per_node=True) == "peers/alpha/games/first.db"


def test_equal_paths_of_two_nodes_never_collide() -> None:
    published = {
        publication_path(name_of("game", "games/first.db", origin, True), origin, "gamma", True)
        for origin in ("alpha", "beta", "gamma")
    }
    assert len(published) == 3


@pytest.mark.parametrize("path", [f"{OWN_FOLDER}/store", OWN_FOLDER, f"{PEERS_FOLDER}/beta/x.db"])
@pytest.mark.parametrize("per_node", [True, False])
def test_a_file_in_a_reserved_directory_gets_no_name(path: str, per_node: bool) -> None:
    with pytest.raises(InvalidNameError, match="own folder"):
        name_of("game", path, "alpha", per_node)


@pytest.mark.parametrize(
    "name",
    [
        "game/No Node/x.db",
        "game/alpha",
        "game/x.db",
        f"game/alpha/{OWN_FOLDER}/store",
        f"game/alpha/{PEERS_FOLDER}/beta/x",
    ],
)
def test_a_per_node_name_without_a_node_and_a_usable_path_is_not_publishable(name: str) -> None:
    assert not publishable(name, per_node=True)
    with pytest.raises(InvalidNameError):
        publication_path(name, "alpha", "gamma", per_node=True)


@pytest.mark.parametrize("name", [f"model/{PEERS_FOLDER}/beta/x", f"model/{OWN_FOLDER}/store"])
def test_a_cluster_wide_name_in_a_reserved_directory_is_not_publishable(name: str) -> None:
    assert not publishable(name, per_node=False)


@pytest.mark.parametrize("path", ["live.db-wal", "games/live.db-shm", "games/live.db-journal", "a/LIVE.DB-WAL", "-wal"])
@pytest.mark.parametrize("per_node", [True, False])
def test_the_name_of_an_sqlite_sidecar_is_refused(path: str, per_node: bool) -> None:
    with pytest.raises(InvalidNameError, match="a different ending"):
        name_of("game", path, "alpha", per_node)
    name = f"game/alpha/{path}" if per_node else f"game/{path}"
    assert not publishable(name, per_node)
    with pytest.raises(InvalidNameError):
        publication_path(name, "alpha", "beta", per_node)


@pytest.mark.parametrize("path", ["live.db", "live.db-walk", "training-journal/monday.md", "journal", "wal/x"])
def test_a_name_that_only_resembles_a_sidecar_passes(path: str) -> None:
    assert publication_path(name_of("model", path, "alpha", False), "alpha", "beta", False) == path


def test_a_per_node_name_leaves_space_for_its_origins_directory() -> None:
    """`peers` is longer than `game`: a name that just passes would be too long a path on every other node."""
    longest = "/".join(["x" * 200] * 5) + "y" * 9
    assert check_name(f"game/alpha/{longest}")
    with pytest.raises(InvalidNameError, match="shorten"):
        name_of("game", longest, "alpha", per_node=True)
    assert not publishable(f"game/alpha/{longest}", per_node=True)
    assert publication_path(name_of("game", longest[:-1], "alpha", True), "alpha", "beta", True)


@pytest.mark.costly
@UNHURRIED
@given(st.sampled_from(["game", "a"]), anything, nodes, nodes, st.booleans())
def test_every_local_name_is_published_below_the_root_and_outside_the_reserved_directory(
    kind: str, path: str, origin: str, own_node: str, per_node: bool
) -> None:
    try:
        name = name_of(kind, path, origin, per_node)
    except InvalidNameError:
        return
    published = publication_path(name, origin, own_node, per_node)
    assert is_below(published)
    assert published.split("/")[0] != OWN_FOLDER
    others = per_node and origin != own_node
    assert published == (f"{PEERS_FOLDER}/{origin}/{path}" if others else path)


@pytest.mark.costly
@UNHURRIED
@given(anything, nodes, nodes, st.booleans())
def test_every_received_name_is_published_below_the_root_or_refused(
    rest: str, origin: str, own_node: str, per_node: bool
) -> None:
    try:
        name = check_name(f"game/{rest}")
    except InvalidNameError:
        return
    if publishable(name, per_node):
        published = publication_path(name, origin, own_node, per_node)
        assert is_below(published)
        assert published.split("/")[0] != OWN_FOLDER
        assert (published.split("/")[0] == PEERS_FOLDER) is (per_node and origin != own_node)
    else:
        with pytest.raises(InvalidNameError):
            publication_path(name, origin, own_node, per_node)


def test_a_path_with_a_dot_component_is_hidden_except_for_a_checkpoint_index() -> None:
    hidden = [".env", "a/.env", ".git/config", "a/.b/c", ".metadata/x", ".a/.metadata", "a/.metadata2", ".zshrc"]
    plain = ["a", "a.b/c.d", "a./b", ".metadata", "run/.metadata", "run/x.metadata"]
    assert [path for path in hidden + plain if is_hidden(path)] == hidden
