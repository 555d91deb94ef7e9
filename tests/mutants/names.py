"""Mutants of short names, and of how streams are counted and deleted."""

from mutant import Mutant

NAMES = "Names and listings"
SHORT = "-x tests/e2e/artifacts/test_short_names.py"
STREAMS = "-x tests/node/agent/api/test_snapshots.py"

NAME_MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        NAMES,
        "a rollback changes every name with the same bytes",
        "protocol/retention/versions/links.py",
        "if target_field(path) in other.meta and ",
        "if ",
        "-x tests/protocol/retention/versions/test_links.py",
    ),
    Mutant(
        NAMES,
        "--yes deletes the artifact that a suffix matches",
        "node/cli/cmd/rm.py",
        '(options.yes and found.match == "path")',
        "options.yes",
        f"{SHORT} -k guess",
    ),
    Mutant(
        NAMES,
        "waits for a namesake of a local file",
        "node/commands/workflows/resolution.py",
        'if vouches and found.match == "suffix" and os.path.lexists(text):',
        "if False:",
        f"{SHORT} -k anything",
    ),
    Mutant(
        NAMES,
        "a stream has the copies of its most common part",
        "node/agent/api/snapshots.py",
        "return min(len(stores_of(holdings))",
        "return max(len(stores_of(holdings))",
        STREAMS,
    ),
    Mutant(
        NAMES,
        "an ephemeral node deletes another node's stream",
        "node/agent/api/handlers/removal.py",
        "if others and agent.core.members.own.ephemeral:",
        "if False:",
        STREAMS,
    ),
    Mutant(
        NAMES,
        "a run's directory waits for its live database",
        "node/ingest/root/checkpoints/ingest.py",
        "if self._has_live_files(path, paths, writing or log):",
        "if False:",
        "-x tests/node/ingest/root/test_whole_folders.py -k live_files",
    ),
)
