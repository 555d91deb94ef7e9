"""Breakages of what users ask for and do not get elsewhere, and of what would end unseen."""

from __future__ import annotations

from breakages import CORRUPTING, FILLING, GOSSIP, LOSING, Mutant

ASKED = "What users ask for"

ASKED_MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        GOSSIP,
        "starts as a node that the hosts file does not name",
        "node/pki/load_node.py",
        "    if identity.node not in fleet.hosts and not identity.facts.ephemeral:",
        "    if False:",
        "-x tests/e2e/test_starting.py",
    ),
    Mutant(
        GOSSIP,
        "does not see that a work which should never end has ended",
        "node/runtime/context.py",
        "            self._dead.append(for_ever)",
        "            pass",
        "-x tests/node/agent/test_unexpected.py",
    ),
    Mutant(
        ASKED,
        "calls copies in one domain durable over two",
        "protocol/placement/ranking.py",
        "    return len(counting) >= around.copies and len({candidate.domain for candidate in counting}) >= needed",
        "    return len(counting) >= around.copies and len(counting) >= needed",
        "tests/protocol/test_placement.py",
    ),
    Mutant(
        ASKED,
        "sends the token's secret to whoever answers",
        "node/enrollment/join.py",
        "        context = pinned_join_context(fetched.body, token.ca_pin, token.issuer, clock)",
        "        context = unverified_join_context()",
        "-x tests/node/pki/test_join.py -k man_in_the_middle",
    ),
    Mutant(
        ASKED,
        "does not say that a transfer stalls",
        "node/workflows/progress.py",
        '            parts.append("stalled")',
        "            pass",
        "tests/node/cli/test_cli_files.py -k stalls",
    ),
    Mutant(
        ASKED,
        "gives every provider the same bandwidth",
        "protocol/fleet.py",
        '        provider = PROVIDER_BANDWIDTH.get(host.provider or "")',
        "        provider = None",
        "-x tests/protocol/test_fleet.py",
    ),
    Mutant(
        ASKED,
        "rehearses a fleet of its own making instead of the hosts file's",
        "node/cli/cmd/simulate.py",
        "        _fleet(hosts) if hosts is not None else None,",
        "        None,",
        "tests/simulations/test_what_if.py -k is_exit_0",
    ),
    Mutant(
        ASKED,
        "takes for durable what has too few receipts while it lists the risk",
        "protocol/replication/pending.py",
        "(pending for pending in self.open.values() if pending.own)",
        "(pending for pending in self.open.values() if pending.own and not pending.receipts)",
        "-x tests/protocol/core/test_waiting.py",
    ),
    Mutant(
        ASKED,
        "publishes a snapshot that is not whole",
        "storage/blobstore/publication.py",
        "        if SNAPSHOT_MARK in job.record.meta and self._quick_check and job.source:",
        "        if False:",
        "-x tests/storage/test_publication.py tests/storage/test_publication_together.py"
        " tests/storage/test_published_files.py",
    ),
    Mutant(
        CORRUPTING,
        "never reads the root again once the kernel tells of changes",
        "node/ingest/watcher.py",
        "            async with asyncio.timeout(max(wait_seconds, pause_seconds)):",
        "            async with asyncio.timeout(None):",
        "-x tests/node/ingest/test_watcher.py tests/node/ingest/test_watcher_scans.py"
        " tests/node/ingest/test_watcher_paths.py",
    ),
    Mutant(
        FILLING,
        "waits for room in a log that is full of what is dead",
        "node/runtime/group_commit.py",
        "            if logs or released or short:",
        "            if logs or released:",
        "-x tests/node/agent/test_commits.py",
    ),
    Mutant(
        LOSING,
        "removes what a mate of its store published and it has not heard of",
        "protocol/transfers/publication.py",
        "        if self.ctx.host.nfs_group:",
        "        if False:",
        "-x tests/protocol/core/test_kills.py",
    ),
)
