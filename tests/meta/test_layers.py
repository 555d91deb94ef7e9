"""Tests the project's structure: layered imports, a pure core, isolated libraries and short functions.

These tests parse the source with `ast` instead of importing it, so they also see deferred imports.
"""

import ast
import re
import sys
from functools import cache
from graphlib import TopologicalSorter
from pathlib import Path

import pytest

from tests.support.paths import ROOT
from tests.support.source_files import PACKAGES, place, sources, tree

pytestmark = pytest.mark.lint

FUNCTION_LINES_MAX = 70  # fits on one screen

# The project packages that each package may import. Only the CLI imports the simulator, for `spore simulate`.
BELOW = {
    "protocol": {"protocol"},
    "storage": {"storage", "protocol"},
    "simulations": {"simulations", "protocol"},
    "node": {"node", "storage", "protocol"},
    "node/cli": {"node", "storage", "protocol", "simulations"},
}

# The subpackages of each package, one layer per line from the bottom up. Each may import only from lower layers.
# `*` stands for all other modules of the package, which may import each other.
LAYERS = {
    "protocol": """
        errors log_events shell
        names multimap caching config_hash backoff run_states
        values fleet
        copies
        chunks clock writers composites steps
        scope
        sketch swim placement links shares holds
        catalog messages verdict
        catalog_cache effects wire collector
        events context
        gossip walks
        replication
        transfers streams
        leases
        retention
        runs
        shutdown maintenance shared_roots guests alerts
        core
    """,
    "storage": """
        portable
        presence
        files mounts errors checkouts processes thread_priority
        archive
        wal manifest blobstore segments snapshots
        offline_disk
    """,
    "simulations": """
        engine
        checks
        fakes
        inspection workloads
        world
        reporting
        scenarios
        remedies shrink
    """,
    "node": """
        base
        config
        reader
        peers sqlite
        saves
        ingest objectstore
        context
        streams copying
        replicas
        backup capture
        agent
        commands
        run
        cli
    """,
    "node/base": """
        host
        ipc files
        render
    """,
    "node/peers": """
        pki
        content
        sessions
        transports
    """,
    "node/ingest": """
        files
        root
    """,
    "node/replicas": """
        *
        live directories
    """,
    "node/capture": """
        live
        watch
        directories
    """,
    "node/copying": """
        mirror
        bucket_jobs
    """,
    "node/agent": """
        enrollment dbsearch preemption alerts transfers delivery
        recovery runs
        health
        *
        api lifecycle
        dashboard
        daemon
    """,
    "node/commands": """
        workflows
        restore
        without_agent
    """,
    "node/cli": """
        demo
        *
    """,
}

# The parts of packages that lower layers import, and the layer that each belongs to.
LOWER_PARTS = {
    "protocol.retention.versions": "replication",
    "protocol.retention.collector": "collector",
    "protocol.shared_roots.group": "replication",
    "protocol.shared_roots.writers": "writers",
}

# The external modules that the core may import. None performs I/O. One module uses numpy, for sketches.
PURE = {
    "__future__", "array", "bisect", "collections", "collections.abc", "dataclasses", "enum", "errno", "fnmatch",
    "functools", "hashlib", "heapq", "itertools", "json", "math", "operator", "random", "re", "struct", "typing",
    "shlex", "unicodedata", "zlib", "blake3", "numpy", "numpy.typing",
}  # fmt: skip

# Libraries that only the listed modules may import, so that all other modules use the project's own types.
ONLY = {
    "msgpack": "protocol/wire/codec.py",
    "cryptography": "node/peers/pki/certificates.py",
    "yaml": "node/config/__init__.py node/config/editing.py",
    "prometheus_client": "node/agent/health/metrics.py",
    "compression": "node/peers/content/byte_planes.py",
    "jeepney": "node/base/host/logind.py",
    "wcmatch": "node/ingest/root/patterns.py",
    "zlib_ng": "node/objectstore/checksums.py",
    "cronsim": "node/config/cron.py",
    "psutil": "node/agent/health/metrics.py node/commands/workflows/background.py node/commands/workflows/lifecycle.py",
}

# The code that must be right although a heuristic is wrong, with all project modules and packages that it may import.
ALLOWED_IMPORTS: dict[str, str] = {
    "node/reader": """
        protocol.chunks protocol.clock protocol.composites protocol.errors protocol.names protocol.values protocol.wire
        protocol.streams.summary node.reader.backups.ssh_index node.reader.backups.layout
        storage.errors storage.archive storage.snapshots storage.blobstore.folder_blob storage.blobstore.trees
        storage.blobstore.trash_entries storage.portable.walk
    """,
    "protocol/retention/collector": """
        protocol.clock protocol.composites protocol.multimap protocol.names protocol.values
    """,
    "node/agent/verifier": """
        protocol.clock protocol.effects protocol.errors protocol.events protocol.names protocol.values protocol.verdict
        storage.archive storage.errors storage.files storage.portable storage.snapshots
        storage.blobstore.file_io storage.blobstore.leases storage.blobstore.mappings storage.blobstore.own_links
        storage.blobstore.safe_paths
        node.agent.agent node.context.context node.backup.buckets node.backup.uploads
        node.capture.watch.content node.base.files.exclusions node.sqlite.snapshot
    """,
}

# The modules that those imports may load in turn: values, formats and file access, but no heuristic.
ALLOWED_INDIRECTLY: dict[str, str] = {
    "node/reader": """
        protocol.caching protocol.config_hash protocol.fleet protocol.multimap storage.checkouts
        protocol.retention.collector.entries protocol.retention.collector.margins protocol.retention.collector.snapshots
        storage.files storage.portable storage.blobstore.file_io storage.blobstore.hashing storage.blobstore.locations
        storage.thread_priority
        storage.blobstore.hooks storage.presence
        storage.blobstore.own_removals storage.blobstore.safe_paths storage.blobstore.store storage.blobstore.under_way
        storage.blobstore.detaching storage.blobstore.member_locks storage.mounts
    """,
    "protocol/retention/collector": "protocol.caching protocol.errors",
    "node/agent/verifier": """
        protocol.chunks protocol.composites protocol.config_hash protocol.fleet protocol.log_events protocol.messages
        protocol.caching protocol.scope protocol.placement.ranking protocol.sketch.cells protocol.swim.claims
        storage.thread_priority
        storage.blobstore.hashing node.base.files.gitignore node.base.files.ignore_text node.base.files.stability
        node.sqlite.checks node.sqlite.header storage.segments.format storage.processes storage.presence
    """,
}


@cache
def nodes(top: ast.AST) -> list[ast.AST]:
    if isinstance(top, ast.Module):
        return [node for part in top.body for node in nodes(part)]
    return list(ast.walk(top))


def source_of(node: ast.ImportFrom, path: Path) -> str:
    package = place(path.parent).replace("/", ".") if node.level else ""
    return ".".join(filter(None, (package, node.module)))


@cache
def imports(path: Path) -> list[tuple[str, int]]:
    """Return every module that a file imports, at any depth, with the line number."""
    found = []
    for node in nodes(tree(path)):
        if isinstance(node, ast.Import):
            found += [(alias.name, node.lineno) for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            # The client includes storage/portable under another name, and a trainer the injected package, so only
            # those import relatively.
            is_renamed = path.resolve().parent.name in ("portable", "spore_auto_resume")
            assert not node.level or is_renamed, f"{place(path)}:{node.lineno} imports relatively"
            module = source_of(node, path)
            names = [f"{module}.{alias.name}" for alias in node.names] if module in PACKAGES else [module]
            found += [(name, node.lineno) for name in names]
    return found


@cache
def modules(package: str = "") -> list[str]:
    return [place(path) for path in sources(package)]


# --- layers ---


def layer(path: str) -> set[str]:
    return BELOW["node/cli"] if path.startswith("node/cli/") else BELOW[path.partition("/")[0]]


def test_packages_import_only_from_lower_layers() -> None:
    upwards = [
        f"{path}:{line} imports {name}"
        for path in modules()
        for name, line in imports(ROOT / path)
        if name.partition(".")[0] in PACKAGES and name.partition(".")[0] not in layer(path)
    ]
    assert upwards == []


@pytest.mark.parametrize("package", sorted(LAYERS))
def test_subpackages_import_only_from_lower_layers(package: str) -> None:
    levels = {
        subpackage: at for at, line in enumerate(LAYERS[package].strip().splitlines()) for subpackage in line.split()
    }
    prefix = f"{name_of(package)}."

    def subpackage_of(module: str) -> str:
        name = module.removeprefix(prefix).partition(".")[0]
        name = LOWER_PARTS.get(".".join(module.split(".")[:3]), name)
        assert name in levels or "*" in levels, f"LAYERS lacks {module}"
        return name if name in levels else "*"

    upwards = []
    for path in modules(package):
        if path == f"{package}/__init__.py":
            continue
        own = subpackage_of(name_of(path))
        for name in sorted(imported(ROOT / path, types=True)):
            if name.startswith(prefix) and (other := subpackage_of(name)) != own and levels[other] >= levels[own]:
                upwards.append(f"{path} imports {name}")
    assert upwards == []


def test_the_trusted_packages_import_no_heuristic() -> None:
    for package, allowed in ALLOWED_IMPORTS.items():
        prefixes = tuple(f"{name}." for name in (name_of(package), *allowed.split()))
        names = {name for path in sources(package) for name in imported(path, types=True)}
        assert names, package
        assert {name for name in names if not f"{name}.".startswith(prefixes)} == set(), package


@pytest.mark.parametrize("package", sorted(ALLOWED_IMPORTS))
def test_the_trusted_packages_load_no_heuristic_through_other_modules(package: str) -> None:
    allowed = (name_of(package), *ALLOWED_IMPORTS[package].split(), *ALLOWED_INDIRECTLY[package].split())
    prefixes = tuple(f"{name}." for name in allowed)
    chains = import_chains(package)
    assert [chain for name, chain in chains.items() if not f"{name}.".startswith(prefixes)] == []


def import_chains(package: str) -> dict[str, str]:
    """Return each module that a package can load at run time, with the chain of imports that leads to it."""
    paths = {name_of(path): ROOT / path for path in modules()}
    chains = {name_of(path): name_of(path) for path in modules(package)}
    waiting = list(chains)
    while waiting:
        name = waiting.pop(0)
        # Python runs the `__init__.py` of every enclosing package too.
        executed = [path for other, path in paths.items() if f"{name}.".startswith(f"{other}.")]
        loaded = {other for path in executed for other in imported(path, types=False)}
        for other in sorted(loaded - chains.keys()):
            chains[other] = f"{chains[name]} -> {other}"
            waiting.append(other)
    return chains


@pytest.mark.parametrize("package", PACKAGES)
def test_there_are_no_import_cycles(package: str) -> None:
    """Imports for type annotations count too."""
    graph = {name_of(path): imported(ROOT / path, types=True) for path in modules(package)}
    graph.pop("node.run.checkpoint.injected.spore_auto_resume", None)  # a hook that loads its own modules on demand
    TopologicalSorter(graph).prepare()  # raises a CycleError that lists the cycle


def name_of(path: str) -> str:
    return path.removesuffix(".py").removesuffix("/__init__").replace("/", ".")


@cache
def module_names() -> set[str]:
    return {name_of(each) for each in modules()}


def is_for_types(node: ast.stmt) -> bool:
    return isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING"


@cache
def imported(path: Path, types: bool) -> set[str]:
    """Return the project modules that a module imports. With `types`, include imports used only for annotations."""
    body = [node for node in tree(path).body if types or not is_for_types(node)]
    names = set()
    for node in (node for part in body for node in nodes(part)):
        if isinstance(node, ast.Import):
            names.update(alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            names.update(f"{source_of(node, path)}.{alias.name}" for alias in node.names)
    known = module_names()
    return {name if name in known else name.rpartition(".")[0] for name in names} & known - {name_of(place(path))}


def test_no_source_module_imports_the_tests() -> None:
    assert [place(path) for path in sources() for name, _ in imports(path) if name.partition(".")[0] == "tests"] == []


@pytest.mark.parametrize("library", sorted(ONLY))
def test_each_isolated_library_is_imported_only_by_its_modules(library: str) -> None:
    knowing = {place(path) for path in sources() for name, _ in imports(path) if name.partition(".")[0] == library}
    assert knowing == set(ONLY[library].split())


# --- one rule in one place ---

# These run on other machines or in a user's trainer, where the project's other modules do not exist.
STANDALONE = ("node/copying/mirror/endpoint/", "node/run/checkpoint/injected/")

# Modules that tell subdirectories from files in a listing of their own, and why `storage.portable.walk` does not fit.
OWN_LISTINGS = {
    "node/ingest/root/scan.py": "watches each directory of replicas before it lists that directory",
    "node/capture/watch/reads.py": "watches each new directory before it lists that directory",
    "storage/portable/walk.py": "it is the walker",
    "storage/portable/scan.py": "counting files is faster without their paths",
    "node/capture/directories/source.py": "it checks a user's rights on each open directory",
    "node/base/files/exclusions.py": "it reads the ignore file of each open directory",
    "node/copying/bucket_jobs/upload_dir.py": "it sorts on disk, in the order of a bucket",
    "node/commands/workflows/get/resuming.py": "it cleans one directory",
}


@cache
def attributes_by_statement() -> list[tuple[str, set[str]]]:
    """Return the attribute names that each function and each top-level assignment uses, with its module."""
    found = []
    for path in (*modules(), *modules("client/spore")):
        if path.startswith(STANDALONE):
            continue
        body = tree(ROOT / path).body
        methods = [node for part in body if isinstance(part, ast.ClassDef) for node in part.body]
        for part in (*methods, *(part for part in body if not isinstance(part, ast.ClassDef))):
            used = [node for node in nodes(part) if isinstance(node, ast.Attribute)]
            found.append((path, {node.attr for node in used} | {f"os.{node.attr}" for node in used if _is_of_os(node)}))
    return found


def _is_of_os(node: ast.Attribute) -> bool:
    return isinstance(node.value, ast.Name) and node.value.id == "os"


def using(*attributes: str) -> set[str]:
    """Return the modules that use all of these attributes in one function or assignment."""
    return {path for path, used in attributes_by_statement() if used.issuperset(attributes)}


def test_one_module_walks_trees() -> None:
    assert using("os.walk") | using("os.fwalk") | using("rglob") == set()
    assert using("scandir", "is_dir") == set(OWN_LISTINGS)


def test_one_module_has_the_flags_for_reading_without_following_symlinks() -> None:
    assert using("O_RDONLY", "O_NOFOLLOW") == {"storage/portable/no_follow.py"}


def test_one_module_calls_inotify() -> None:
    assert using("inotify_init1") | using("inotify_add_watch") == {"node/base/host/inotify.py"}


def test_one_function_says_whether_our_store_holds_a_digest() -> None:
    defining = re.compile(r"def _?holds\(self, digest")
    code = [*modules("protocol"), *modules("node")]
    assert [path for path in code if defining.search((ROOT / path).read_text())] == ["protocol/context.py"]


def test_only_the_readers_of_the_socket_open_blobs() -> None:
    """`find` gives SQLite a file. Other handlers use `node.agent.api.artifacts`, which verifies what it reads."""
    opening = {path for path in modules("node/agent/api") if "open_blob(" in (ROOT / path).read_text()}
    assert opening == {"node/agent/api/reader.py", "node/agent/api/live_reader.py", "node/agent/api/handlers/find.py"}


# --- purity of the core ---


def test_the_core_imports_only_allowed_modules() -> None:
    foreign = [
        f"{path}:{line} imports {name}"
        for path in modules("protocol")
        for name, line in imports(ROOT / path)
        if name.partition(".")[0] != "protocol" and name not in PURE and ONLY.get(name) != path
    ]
    assert foreign == []


def test_the_core_may_import_only_the_standard_library_the_hash_and_numpy() -> None:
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


def test_one_module_of_the_core_imports_numpy_and_does_so_lazily() -> None:
    knowing = {place(path) for path in sources("protocol") for name, _ in imports(path) if name.startswith("numpy")}
    assert knowing == {"protocol/sketch/batches.py"}
    at_once = [node for node in tree(ROOT / "protocol/sketch/batches.py").body if isinstance(node, ast.Import)]
    assert at_once == []


def test_randomness_is_passed_into_the_core() -> None:
    """The core uses `Random` only as a type. It creates no instance and does not use the global generator."""
    for path in modules("protocol"):
        module = tree(ROOT / path)
        imported = [
            alias.name
            for node in nodes(module)
            if isinstance(node, ast.ImportFrom) and node.module == "random"
            for alias in node.names
        ]
        assert set(imported) <= {"Random"}, path
        whole = [alias.name for node in nodes(module) if isinstance(node, ast.Import) for alias in node.names]
        assert "random" not in whole, path
        assert "Random" not in called(module), path


def test_the_core_calls_nothing_nondeterministic() -> None:
    differing = {"hash", "id", "open", "input", "print", "exec", "eval", "__import__", "vars"}
    assert {path: found for path in modules("protocol") if (found := called(tree(ROOT / path)) & differing)} == {}


def called(module: ast.Module) -> set[str]:
    """Return the functions that a module calls by name. A `__hash__` method only serves dictionaries and sets."""
    methods = [node for node in nodes(module) if isinstance(node, ast.FunctionDef) and node.name == "__hash__"]
    exempt = {node for method in methods for node in ast.walk(method)}
    calls = [node for node in nodes(module) if isinstance(node, ast.Call) and node not in exempt]
    return {call.func.id for call in calls if isinstance(call.func, ast.Name)}


# --- set iteration order differs between runs ---

# results do not depend on the order
ORDERLESS = {"sorted", "set", "frozenset", "len", "any", "all", "min", "max", "sum", "bool"}
SET_METHODS = {"union", "intersection", "difference", "symmetric_difference"}
ORDERING = {"list", "tuple", "iter", "enumerate", "next", "zip", "map", "filter", "dict", "extend", "join", "update"}


class SetOrder(ast.NodeVisitor):
    """Finds code that depends on set order, such as loops over a set. Sets are recognized by names and annotations."""

    def __init__(self, module: ast.Module) -> None:
        self.found: list[int] = []
        self.names = {name for node in nodes(module) for name in self._named_sets(node)}
        self.visit(module)

    def _named_sets(self, node: ast.AST) -> list[str]:
        """Return the variables, attributes and functions that are annotated as sets or assigned a set."""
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
        for element in node.elts:  # order does not matter when unpacking into a set
            self.visit(element.value if isinstance(element, ast.Starred) else element)

    def visit_Call(self, node: ast.Call) -> None:
        name = node.func.id if isinstance(node.func, ast.Name) else getattr(node.func, "attr", "")
        if name in ORDERLESS:
            for argument in node.args:  # the order of a generator argument does not affect the result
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


def test_no_effect_depends_on_set_order() -> None:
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
def test_the_set_check_finds_order_dependent_code(line: str) -> None:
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
def test_the_set_check_accepts_order_independent_code(line: str) -> None:
    assert SetOrder(ast.parse(line)).found == []


# --- style ---


def test_a_function_fits_on_a_screen() -> None:
    code = [*modules(), *modules("client/spore")]
    long = [
        f"{path}:{node.lineno} {node.name}"
        for path in code
        for node in nodes(tree(ROOT / path))
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
        and (node.end_lineno or 0) - node.lineno >= FUNCTION_LINES_MAX
    ]
    assert long == []


def test_every_module_has_a_docstring() -> None:
    assert [path for path in modules() if tree(ROOT / path).body and not ast.get_docstring(tree(ROOT / path))] == []


def test_the_source_has_no_todo_markers() -> None:
    later = re.compile(r"\bTODO\b|\bFIXME\b|\bXXX\b|NotImplementedError")
    assert [path for path in modules() if later.search((ROOT / path).read_text())] == []


def test_no_module_has_a_catch_all_name() -> None:
    assert [path for path in modules() if re.search(r"(utils?|helpers?|misc|mgr|manager|common)\.py$", path)] == []


@cache
def shipped() -> list[str]:
    """Return every file of the repository except binaries and tool output."""
    kinds = ("*.py", "*.md", "*.toml", "*.yaml", "*.yml", "*.sh", "Makefile", ".ci/run")
    folders = (*PACKAGES, "client", "docs", "deploy", "tests", ".ci")
    paths = [path for kind in kinds for path in ROOT.glob(kind)]
    paths += [path for folder in folders for kind in kinds for path in (ROOT / folder).rglob(kind)]
    return sorted({place(path) for path in paths})


MACHINE_PATHS = re.compile(r"(?<![\w.<{}/-])/(?:work|root|mnt/data|Users/\w+)(?:/|\b)")


def test_no_file_contains_details_of_a_development_machine() -> None:
    home = [
        f"{path}:{at}: {line.strip()[:80]}"
        for path in shipped()
        if path != "tests/meta/test_layers.py"
        for at, line in enumerate((ROOT / path).read_text().splitlines(), 1)
        if MACHINE_PATHS.search(line)
    ]
    assert home == []


def test_every_module_mentioned_in_a_text_exists() -> None:
    there = {Path(path).name for path in shipped()}
    named = {
        f"{path}: {name}"
        for path in modules()
        for name in re.findall(r"(?<![\w.*/{}])[a-z_]+\.py\b", (ROOT / path).read_text())
        if name not in there
    }
    assert named == set()


def test_every_package_has_a_docstring() -> None:
    """The docstring says what belongs in the package and where to start reading."""
    packages = [path for path in modules() if path.endswith("/__init__.py")]
    assert [path for path in packages if len(ast.get_docstring(tree(ROOT / path)) or "") <= 40] == []
