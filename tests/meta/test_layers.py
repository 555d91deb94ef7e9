"""The shape of the project: imports run downwards, the core is pure, one module knows each library, files are short.

Everything here reads the source with `ast`; nothing is imported, so that a deferred import is seen like any other.
"""

import ast
import re
import sys
from functools import cache
from graphlib import TopologicalSorter
from pathlib import Path

import pytest

from tests.support.paths import ROOT

PACKAGES = ("protocol", "storage", "simulations", "node")
FUNCTION_LINES_MAX = 70  # of a function: what a screen shows at once

# What each package may import of ours. The command line alone reaches the simulator, for `spore simulate`.
BELOW = {
    "protocol": {"protocol"},
    "storage": {"storage", "protocol"},
    "simulations": {"simulations", "protocol"},
    "node": {"node", "storage", "protocol"},
    "node/cli": {"node", "storage", "protocol", "simulations"},
}

# The rooms of a package from below, a floor a line: each room imports only from floors under its own.
FLOORS = {
    "protocol": """
        errors
        names multimap config_hash backoff
        values fleet
        chunks clock frameworks
        sketch swim placement links
        catalog messages verdict
        catalog_cache effects wire
        events context
        gossip
        replication
        transfers
        shutdown maintenance
        core
    """,
    "storage": """
        files mounts errors portable
        archive
        wal manifest blobstore
        offline_disk
    """,
}

# The core decides and does nothing: what it may know of the world besides itself. (numpy: for sketches, in one module.)
PURE = {
    "__future__", "array", "collections", "collections.abc", "dataclasses", "enum", "errno", "fnmatch", "functools",
    "hashlib", "heapq", "itertools", "json", "math", "random", "re", "struct", "typing", "unicodedata", "zlib",
    "blake3", "numpy", "numpy.typing",
}  # fmt: skip

# Libraries that one module of ours knows, so that all others speak of our values.
ONLY = {
    "msgpack": "protocol/wire/codec.py",
    "cryptography": "node/pki/certificates.py",
    "yaml": "node/config/__init__.py",
    "prometheus_client": "node/agent/metrics.py",
    "pydantic": "node/config/schema.py",
    "asyncinotify": "node/ingest/inotify.py node/mirror/inotify.py",  # on the agent's loop; in a user's thread
    "zstandard": "node/bulk/xor_delta.py",
    "cronsim": "node/config/cron.py",
}


def sources(package: str = "") -> list[Path]:
    folders = [package] if package else list(PACKAGES)
    return sorted(path for folder in folders for path in (ROOT / folder).rglob("*.py"))


@cache
def tree(path: Path) -> ast.Module:
    return ast.parse(path.read_text(), str(path))


def place(path: Path) -> str:
    return path.relative_to(ROOT).as_posix()


@cache
def imports(path: Path) -> list[tuple[str, int]]:
    """Every module that a file imports, anywhere in it, with the line."""
    found = []
    for node in ast.walk(tree(path)):
        if isinstance(node, ast.Import):
            found += [(alias.name, node.lineno) for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            # The client includes storage/portable under another name, so only that package imports relatively.
            assert not node.level or path.parent.name == "portable", f"{place(path)}:{node.lineno} imports relatively"
            module = ("storage.portable." if node.level else "") + (node.module or "")
            names = [f"{module}.{alias.name}" for alias in node.names] if module in PACKAGES else [module]
            found += [(name, node.lineno) for name in names]
    return found


@cache
def modules(package: str = "") -> list[str]:
    return [place(path) for path in sources(package)]


# --- layers ---


def layer(path: str) -> set[str]:
    return BELOW["node/cli"] if path.startswith("node/cli/") else BELOW[path.partition("/")[0]]


def test_imports_run_downwards() -> None:
    upwards = [
        f"{path}:{line} imports {name}"
        for path in modules()
        for name, line in imports(ROOT / path)
        if name.partition(".")[0] in PACKAGES and name.partition(".")[0] not in layer(path)
    ]
    assert upwards == []


@pytest.mark.parametrize("package", sorted(FLOORS))
def test_a_room_imports_only_from_floors_under_its_own(package: str) -> None:
    floors = {room: at for at, line in enumerate(FLOORS[package].strip().splitlines()) for room in line.split()}
    upwards = [
        f"{path}:{line} imports {name}"
        for path in modules(package)
        if (room := room_of(path)) != "__init__"
        for name, line in imports(ROOT / path)
        if name.startswith(f"{package}.") and (other := name.split(".")[1]) != room and floors[other] >= floors[room]
    ]
    assert upwards == []


def room_of(path: str) -> str:
    return Path(path).parts[1].removesuffix(".py")


@pytest.mark.parametrize("package", PACKAGES)
def test_no_modules_import_each_other_in_a_circle(package: str) -> None:
    """The simulator's parts name each other in annotations; nowhere else even that."""
    graph = {name_of(path): imported(ROOT / path, types=package != "simulations") for path in modules(package)}
    TopologicalSorter(graph).prepare()  # raises CycleError, which names the circle


def name_of(path: str) -> str:
    return path.removesuffix(".py").removesuffix("/__init__").replace("/", ".")


def imported(path: Path, types: bool) -> set[str]:
    """The modules of ours that a module imports; with `types`, those for annotations alone too."""
    body = [node for node in tree(path).body if types or not isinstance(node, ast.If)]
    froms = [node for part in body for node in ast.walk(part) if isinstance(node, ast.ImportFrom) and node.module]
    names = {f"{node.module}.{alias.name}" for node in froms for alias in node.names}
    known = {name_of(each) for each in modules()}
    return {name if name in known else name.rpartition(".")[0] for name in names} & known - {name_of(place(path))}


def test_nothing_of_ours_imports_the_tests() -> None:
    assert [place(path) for path in sources() for name, _ in imports(path) if name.partition(".")[0] == "tests"] == []


@pytest.mark.parametrize("library", sorted(ONLY))
def test_one_module_knows_each_library(library: str) -> None:
    knowing = {place(path) for path in sources() for name, _ in imports(path) if name.partition(".")[0] == library}
    assert knowing == set(ONLY[library].split())


def test_at_most_one_module_knows_psutil() -> None:
    knowing = {place(path) for path in sources() for name, _ in imports(path) if name.partition(".")[0] == "psutil"}
    assert len(knowing) <= 1


# --- purity of the core ---


def test_the_core_knows_nothing_of_the_world() -> None:
    foreign = [
        f"{path}:{line} imports {name}"
        for path in modules("protocol")
        for name, line in imports(ROOT / path)
        if name.partition(".")[0] != "protocol" and name not in PURE and ONLY.get(name) != path
    ]
    assert foreign == []


def test_what_the_core_may_import_is_the_standard_library_but_for_the_hash_and_numpy() -> None:
    foreign = {name.partition(".")[0] for name in PURE} - {*sys.stdlib_module_names}
    assert foreign == {"blake3", "numpy"}
    assert not PURE & {
        "time",
        "datetime",
        "uuid",
        "secrets",
        "os",
        "sys",
        "io",
        "pathlib",
        "socket",
        "asyncio",
        "threading",
    }


def test_one_module_of_the_core_knows_numpy_and_loads_it_late() -> None:
    knowing = {place(path) for path in sources("protocol") for name, _ in imports(path) if name.startswith("numpy")}
    assert knowing == {"protocol/sketch/batches.py"}
    at_once = [node for node in tree(ROOT / "protocol/sketch/batches.py").body if isinstance(node, ast.Import)]
    assert at_once == []


def test_chance_is_handed_to_the_core() -> None:
    """`Random` is a type there: nobody makes one, and nobody uses the module's own."""
    for path in modules("protocol"):
        module = tree(ROOT / path)
        imported = [
            alias.name
            for node in ast.walk(module)
            if isinstance(node, ast.ImportFrom) and node.module == "random"
            for alias in node.names
        ]
        assert set(imported) <= {"Random"}, path
        whole = [alias.name for node in ast.walk(module) if isinstance(node, ast.Import) for alias in node.names]
        assert "random" not in whole, path
        assert "Random" not in called(module), path


def test_the_core_calls_nothing_that_differs_from_run_to_run() -> None:
    differing = {"hash", "id", "open", "input", "print", "exec", "eval", "__import__", "vars"}
    assert {path: found for path in modules("protocol") if (found := called(tree(ROOT / path)) & differing)} == {}


def called(module: ast.Module) -> set[str]:
    return {node.func.id for node in ast.walk(module) if isinstance(node, ast.Call) and isinstance(node.func, ast.Name)}


# --- sets have no order that is the same in two runs ---

ORDERLESS = {"sorted", "set", "frozenset", "len", "any", "all", "min", "max", "sum", "bool"}  # the order does not show
SET_METHODS = {"union", "intersection", "difference", "symmetric_difference"}
ORDERING = {"list", "tuple", "iter", "enumerate", "next", "zip", "map", "filter", "dict", "extend", "join", "update"}


class SetOrder(ast.NodeVisitor):
    """Finds where the order of a set shows: loops over one, lists made of one. It goes by names and annotations."""

    def __init__(self, module: ast.Module) -> None:
        self.found: list[int] = []
        self.names = {name for node in ast.walk(module) for name in self._named_sets(node)}
        self.visit(module)

    def _named_sets(self, node: ast.AST) -> list[str]:
        """Variables, attributes and functions that are declared or made as sets."""
        if isinstance(node, ast.AnnAssign | ast.arg) and node.annotation is not None and _says_set(node.annotation):
            return [node.arg] if isinstance(node, ast.arg) else _names_of(node.target)
        if isinstance(node, ast.FunctionDef) and node.returns is not None and _says_set(node.returns):
            return [node.name]
        if isinstance(node, ast.Assign) and _makes_set(node.value):
            return [name for target in node.targets for name in _names_of(target)]
        return []

    def is_set(self, node: ast.expr) -> bool:
        if _makes_set(node):
            return True
        if isinstance(node, ast.BinOp):
            return self.is_set(node.left) or self.is_set(node.right)
        if isinstance(node, ast.Call):
            return self.is_set(node.func)
        return bool({*_names_of(node)} & self.names)

    def visit_For(self, node: ast.For) -> None:
        self._look(node.iter)
        self.generic_visit(node)

    def visit_ListComp(self, node: ast.ListComp) -> None:
        self._look(*(generator.iter for generator in node.generators))
        self.generic_visit(node)

    def visit_DictComp(self, node: ast.DictComp) -> None:
        self._look(*(generator.iter for generator in node.generators))
        self.generic_visit(node)

    def visit_GeneratorExp(self, node: ast.GeneratorExp) -> None:
        self._look(*(generator.iter for generator in node.generators))
        self.generic_visit(node)

    def visit_Starred(self, node: ast.Starred) -> None:
        self._look(node.value)
        self.generic_visit(node)

    def visit_Set(self, node: ast.Set) -> None:
        for element in node.elts:  # what is unpacked into a set has no order to show
            self.visit(element.value if isinstance(element, ast.Starred) else element)

    def visit_Call(self, node: ast.Call) -> None:
        name = node.func.id if isinstance(node.func, ast.Name) else getattr(node.func, "attr", "")
        if name in ORDERLESS:
            for argument in node.args:  # a generator here is consumed without its order showing
                for part in argument.generators if isinstance(argument, ast.GeneratorExp) else ():
                    self.visit(part.iter)
                if not isinstance(argument, ast.GeneratorExp):
                    self.visit(argument)
            return
        if name in ORDERING and not (isinstance(node.func, ast.Attribute) and self.is_set(node.func.value)):
            self._look(*node.args)
        self.generic_visit(node)

    def _look(self, *iterated: ast.expr) -> None:
        self.found += [node.lineno for node in iterated if self.is_set(node)]


def _says_set(annotation: ast.expr) -> bool:
    outer = annotation.value if isinstance(annotation, ast.Subscript) else annotation
    return isinstance(outer, ast.Name) and outer.id in ("set", "frozenset", "AbstractSet", "Set")


def _makes_set(node: ast.expr) -> bool:
    if isinstance(node, ast.Set | ast.SetComp):
        return True
    if isinstance(node, ast.BinOp):
        return _makes_set(node.left) or _makes_set(node.right)
    if isinstance(node, ast.Call) and isinstance(node.func, ast.Name):
        return node.func.id in ("set", "frozenset")
    return isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute) and node.func.attr in SET_METHODS


def _names_of(node: ast.expr) -> list[str]:
    if isinstance(node, ast.Attribute):
        return [node.attr]
    return [node.id] if isinstance(node, ast.Name) else []


def test_the_order_of_no_set_reaches_an_effect() -> None:
    found = [f"{path}:{line}" for path in modules("protocol") for line in SetOrder(tree(ROOT / path)).found]
    assert found == []


@pytest.mark.parametrize(
    "line",
    [
        "for x in {1, 2}: pass",
        "for x in set(y): pass",
        "for x in a & frozenset(b): pass",
        "[x for x in {*a}]",
        "tuple(x for x in set(a))",
        "list(set(a))",
        "out.extend({a, b})",
        "', '.join(set(a))",
        "[*set(a)]",
        "def f(a: set[int]):\n    for x in a: pass",
        "class A:\n    asked: set[int]\n    def f(self):\n        return list(self.asked)",
        "def f() -> frozenset[int]: ...\nfor x in f(): pass",
        "left = {1} | a\nfor x in left: pass",
        "{x: 1 for x in set(a)}",
        "for x in a.union(b): pass",
    ],
)
def test_the_check_of_sets_sees_their_order(line: str) -> None:
    assert SetOrder(ast.parse(line)).found


@pytest.mark.parametrize(
    "line",
    [
        "for x in sorted({1, 2}): pass",
        "sorted(x for x in set(a))",
        "any(x for x in {1, 2})",
        "len({1, 2})",
        "1 in {1, 2}",
        "{x for x in {1, 2}}",
        "{*a, *set(b)}",
        "a = {1}\na.update({2})",
        "for x in [1, 2]: pass",
        "min({a, b})",
    ],
)
def test_the_check_of_sets_leaves_alone_what_shows_no_order(line: str) -> None:
    assert SetOrder(ast.parse(line)).found == []


# --- style as a test ---


def test_a_function_fits_on_a_screen() -> None:
    code = [*modules(), *modules("client/spore")]
    long = [
        f"{path}:{node.lineno} {node.name}"
        for path in code
        for node in ast.walk(tree(ROOT / path))
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
        and (node.end_lineno or 0) - node.lineno >= FUNCTION_LINES_MAX
    ]
    assert long == []


def test_a_module_opens_with_what_it_is_for() -> None:
    assert [path for path in modules() if tree(ROOT / path).body and not ast.get_docstring(tree(ROOT / path))] == []


def test_nothing_is_left_for_later() -> None:
    later = re.compile(r"\bTODO\b|\bFIXME\b|\bXXX\b|NotImplementedError")
    assert [path for path in modules() if later.search((ROOT / path).read_text())] == []


def test_no_module_is_a_drawer() -> None:
    assert [path for path in modules() if re.search(r"(utils?|helpers?|misc|mgr|manager|common)\.py$", path)] == []


def shipped() -> list[str]:
    """Everything that a reader of the repository meets, but for binaries and what tools leave behind."""
    kinds = ("*.py", "*.md", "*.toml", "*.yaml", "*.yml", "*.sh", "Makefile", ".ci/run")
    folders = (*PACKAGES, "client", "docs", "deploy", "tests", ".ci")
    paths = [path for kind in kinds for path in ROOT.glob(kind)]
    paths += [path for folder in folders for kind in kinds for path in (ROOT / folder).rglob(kind)]
    return sorted({place(path) for path in paths})


MACHINE_PATHS = re.compile(r"(?<![\w.<{}/-])/(?:work|root|mnt/data|Users/\w+)(?:/|\b)")


def test_no_file_knows_the_machine_it_was_written_on() -> None:
    home = [
        f"{path}:{at}: {line.strip()[:80]}"
        for path in shipped()
        if path != "tests/meta/test_layers.py"
        for at, line in enumerate((ROOT / path).read_text().splitlines(), 1)
        if MACHINE_PATHS.search(line)
    ]
    assert home == []


def test_every_module_that_a_text_names_is_there() -> None:
    there = {path.name for path in [*ROOT.glob("*/**/*.py")]}
    named = {
        f"{path}: {name}"
        for path in modules()
        for name in re.findall(r"(?<![\w.*/{}])[a-z_]+\.py\b", (ROOT / path).read_text())
        if name not in there
    }
    assert named == set()


def test_a_package_opens_with_its_charter() -> None:
    """It says what belongs there, and where a reader begins."""
    packages = [path for path in modules() if path.endswith("/__init__.py")]
    assert [path for path in packages if len(ast.get_docstring(tree(ROOT / path)) or "") <= 40] == []
