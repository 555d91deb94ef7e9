"""Mutants of features that users ask for, and of failures that would go unnoticed."""

from __future__ import annotations

from mutant import CORRUPTING, FILLING, GOSSIP, LOSING, Mutant

FEATURES = "What users ask for"

FEATURE_MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        GOSSIP,
        "starts as a node that the hosts file does not list",
        "node/pki/load_node.py",
        "    if identity.node not in fleet.hosts and not identity.facts.ephemeral:",
        "    if False:",
        "-x tests/e2e/test_starting.py",
    ),
    Mutant(
        GOSSIP,
        "does not notice that a permanent background task has exited",
        "node/runtime/context.py",
        "            self._dead.append(permanent)",
        "            pass",
        "-x tests/node/agent/test_unexpected.py",
    ),
    Mutant(
        FEATURES,
        "counts copies in one failure domain as durable when two are required",
        "protocol/placement/ranking.py",
        "    return len(counting) >= around.copies and len({candidate.domain for candidate in counting}) >= needed",
        "    return len(counting) >= around.copies and len(counting) >= needed",
        "tests/protocol/test_placement.py",
    ),
    Mutant(
        FEATURES,
        "sends the join token's secret to an unverified server",
        "node/enrollment/join.py",
        "        context = pinned_join_context(fetched.body, token.ca_pin, issuer, clock)",
        "        context = unverified_join_context()",
        "-x tests/node/pki/test_join.py -k man_in_the_middle",
    ),
    Mutant(
        FEATURES,
        "does not report a stalled transfer",
        "node/workflows/progress.py",
        '            parts.append("stalled")',
        "            pass",
        "tests/node/cli/test_cli_files.py -k progress_shows",
    ),
    Mutant(
        FEATURES,
        "gives every provider the same bandwidth",
        "protocol/fleet.py",
        '        provider = PROVIDER_BANDWIDTH.get(host.provider or "")',
        "        provider = None",
        "-x tests/protocol/test_fleet.py",
    ),
    Mutant(
        FEATURES,
        "simulates a generated cluster instead of the one in the hosts file",
        "node/cli/cmd/simulate.py",
        "        _fleet(hosts) if hosts is not None else None,",
        "        None,",
        "tests/simulations/test_what_if.py -k a_passing_what",
    ),
    Mutant(
        FEATURES,
        "omits under-replicated artifacts from the risk list",
        "protocol/replication/pending.py",
        "(pending for pending in self.open.values() if pending.own)",
        "(pending for pending in self.open.values() if pending.own and not pending.receipts)",
        "-x tests/protocol/core/test_waiting.py",
    ),
    Mutant(
        FEATURES,
        "publishes a database snapshot without checking its integrity",
        "storage/blobstore/publication.py",
        "        if SNAPSHOT_MARK in job.record.meta and self._quick_check and job.source:",
        "        if False:",
        "-x tests/storage/test_publication.py tests/storage/test_publication_together.py"
        " tests/storage/test_published_files.py",
    ),
    Mutant(
        CORRUPTING,
        "never rescans the root while inotify is active",
        "node/ingest/watcher.py",
        "            async with asyncio.timeout(max(wait_seconds, pause_seconds)):",
        "            async with asyncio.timeout(None):",
        "-x tests/node/ingest/test_watcher.py tests/node/ingest/test_watcher_scans.py"
        " tests/node/ingest/test_watcher_paths.py",
    ),
    Mutant(
        FILLING,
        "waits for space in a full WAL without compacting it",
        "node/runtime/group_commit.py",
        "            if logs or released or short:",
        "            if logs or released:",
        "-x tests/node/agent/test_commits.py",
    ),
    Mutant(
        LOSING,
        "deletes an unknown file that a shared-root peer published",
        "protocol/transfers/publication.py",
        "        if self.ctx.host.nfs_group:",
        "        if False:",
        "-x tests/protocol/core/test_kills.py",
    ),
)
