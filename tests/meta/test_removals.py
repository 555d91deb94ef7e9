"""Only the collector's modules remove stored content. Any other removal in an agent needs a reason here."""

from __future__ import annotations

import ast

from tests.meta.test_layers import place, sources, tree

REMOVING_CALLS = ("unlink", "os.remove", "rmtree", "remove_tree", "remove_if_there", "trees.remove")
# These run in a command's process, or work on a user's directories.
OUTSIDE_THE_STORE = tuple(
    f"node/{name}/"
    for name in [
        "cli",
        "dashboard",
        "demo",
        "ipc",
        "mirror",
        "pki",
        "recovery",
        "restore",
        "run",
        "transfer",
        "workflows",
    ]
)
# For each reason, the modules and the number of their calls.
ALLOWED = {}


def count_calls(package: str, names: tuple[str, ...]) -> dict[str, int]:
    """Count the uses of some functions in each module, including those that pass a function to a thread."""
    endings = tuple(f".{name}" for name in names)
    last_words = {name.rpartition(".")[2] for name in names}
    counts = {}
    for path in sources(package):
        uses = (node for node in ast.walk(tree(path)) if getattr(node, "attr", getattr(node, "id", "")) in last_words)
        if count := sum(f".{ast.unparse(node)}".endswith(endings) for node in uses):
            counts[place(path)] = count
    return counts


def test_only_the_deletion_gate_emits_unlink() -> None:
    assert set(count_calls("protocol", ("Unlink",))) == {"protocol/effects.py", "protocol/replication/deletion.py"}
    assert set(count_calls("node", ("Unlink",))) == {"node/agent/effects.py"}


def test_no_other_module_removes_stored_content() -> None:
    found = count_calls("storage", REMOVING_CALLS) | count_calls("node", REMOVING_CALLS)
    in_agent = {path: count for path, count in found.items() if not path.startswith(OUTSIDE_THE_STORE)}
    allowed = dict(word.split(":") for modules in ALLOWED.values() for word in modules.split())
    assert {path: count for path, count in in_agent.items() if count > int(allowed.get(path, 0))} == {}
