"""Tests which names a guest's scope covers."""

from contextlib import suppress

import pytest
from hypothesis import given, seed, settings
from hypothesis import strategies as st

from protocol.fleet import Fleet
from protocol.scope import Access, ScopeError, guest_scope, parse_scope

FLEET = Fleet("test")
KINDS = [kind.name for kind in FLEET.kinds]
POSITION = "0123456789abcdef/00000001"


def access(read: str, write: str) -> Access:
    return Access("gpu1", guest_scope(read.split(), write.split(), None, KINDS), FLEET)


RIGHTS = {
    ("model/*", "run7/*"): {
        "model/models/best.pth": "r",
        "spore-folder/model/models/step-1": "r",
        "spore/broadcast/model/models/best.pth": "r",
        "checkpoint/model/best.pth": "",
        "model/run7/best.pth": "r",  # every node would receive it
        "file/run7/a/b": "rw",
        "checkpoint/run7/step-1": "rw",
        "checkpoint/checkpoints/run7/step-1": "rw",  # a hook's save
        "checkpoint/checkpoints/run70/step-1": "",
        "model/checkpoints/run7/step-1": "r",
        "file/run70/a": "",
        "file/x/run7/a": "",
        f"spore-part/watch/run7/{POSITION}": "rw",
        f"spore-index/watch/run7/{POSITION}": "rw",
        f"spore-index/watch/run8/{POSITION}": "",
        f"spore-folder/spore-part/watch/run7/{POSITION}": "",
        "spore/retired/watch/run7/0123456789abcdef": "rw",
        "spore/retired/watch/run8/0123456789abcdef": "",
        "spore/runs/watch/run7": "rw",
        "spore/run-claims/watch/run7": "rw",
        "spore/runs/watch/run8": "",
        "spore/config/x": "r",
        "spore/revoked/alpha": "r",
        "spore/tokens/x": "",
        "spore/run7/x": "",
        "spore/pin/gpu1/model/best.pth": "r",
        "spore/pin/alpha/model/best.pth": "",
    },
    ("", "game/*"): {
        "game/gpu1/games/a.db": "rw",
        f"spore-part/game/gpu1/games/a.db/{POSITION}": "rw",
        "game/gpu2/games/a.db": "",
        "spore/retired/game/gpu2/games/a.db/0123456789abcdef": "",
    },
    ("games/*", "checkpoint"): {
        "game/gpu2/games/a.db": "r",
        "checkpoint/checkpoints/a": "rw",
        "checkpoint/models/best.pth": "r",  # holders would write it to a model's path
        f"spore-index/checkpoint/models/best.pth/{POSITION}": "r",  # or assemble it there, as a live file
        f"spore-index/checkpoint/checkpoints/a.db/{POSITION}": "rw",
    },
    ("code", "project-* run7"): {
        "spore-folder/checkpoint/checkpoints/project-1/step-1": "rw",
        f"spore-index/checkpoint/checkpoints/run7/step-1/{POSITION}": "rw",
        "checkpoint/checkpoints/code/step-1": "",
    },
    ("", "models/"): {"model/models/best.pth": "rw", "model/best.pth": ""},
    ("*", ""): {"npz/training/a.npz": "r", "spore/tokens/x": "", "spore/calls/a/b": "", "unknown/a": ""},
}


@pytest.mark.parametrize(("read", "write"), RIGHTS)
def test_rights(read: str, write: str) -> None:
    guest = access(read, write)
    rights = {name: "r" * guest.may_read(name) + "w" * guest.may_write(name) for name in RIGHTS[read, write]}
    assert rights == RIGHTS[read, write]
    for name, right in rights.items():  # or a listing would miss it, and the quota would not count it
        assert not right or sum(name.startswith(prefix) for _, prefix in guest.prefixes()) == 1
        assert "w" not in right or sum(name.startswith(prefix) for _, prefix in guest.prefixes(write_only=True)) == 1


@pytest.mark.parametrize("globs", [[], [""], ["/data/*"], ["../x"], ["a//b"], ["a\nb"], ["x" * 2_000]])
def test_unusable_globs_are_rejected(globs: list[str]) -> None:
    with pytest.raises(ScopeError):
        guest_scope(globs, [], None, KINDS)


@pytest.mark.costly
@seed(1)
@settings(max_examples=150, deadline=None)
@given(st.lists(st.text('ab/*[]?."\\é ', max_size=8), max_size=3), st.integers(0, 60), st.text('[]",1{a', max_size=3))
def test_a_scope_survives_encoding_and_damage_raises_only_scope_errors(globs: list[str], at: int, noise: str) -> None:
    try:
        scope = guest_scope(globs, globs[1:], 5, KINDS)
    except ScopeError:
        return
    text = scope.encode()
    assert text.isascii()
    assert parse_scope(text) == scope
    with suppress(ScopeError):
        Access("gpu1", parse_scope(text[:at] + noise + text[at + 1 :]), FLEET).prefixes()
