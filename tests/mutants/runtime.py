"""Mutants of the agent's background work and of commands that overlap."""

from mutant import Mutant

RUNTIME = "Running the agent"
OVERLAPS = "Overlapping commands"

RUNTIME_MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        RUNTIME,
        "the core continues after an exception",
        "node/context/context.py",
        "        self.halted = why",
        "        self.halted = ''",
        "-x tests/node/agent/test_restart.py -k failed_event",
    ),
    Mutant(
        RUNTIME,
        "answers from a halted core",
        "node/agent/api/connection.py",
        "        if why := self._halted():",
        '        if why := "":',
        "-x tests/node/agent/api/test_limits.py -k halted",
    ),
    Mutant(
        RUNTIME,
        "skips the repair of a version whose file is being checked",
        "protocol/maintenance/sweep.py",
        "            self.inbound.publications.announce_if_intact(record.digest)\n",
        "            return self.inbound.publications.announce_if_intact(record.digest)\n",
        "-x tests/protocol/replication/test_pending.py -k has_no_result",
    ),
    Mutant(
        OVERLAPS,
        "attributes a replaced machine's receipt to its old store",
        "protocol/replication/pending.py",
        "self.members.peers[node].store if node in self.members.sessions else member.store",
        "member.store",
        "-x tests/protocol/core/test_overlaps.py",
    ),
    Mutant(
        OVERLAPS,
        "announces a private copy that was deleted during its check",
        "protocol/transfers/publication.py",
        "filter(self._is_unannounced, event.held)",
        "event.held",
        "-x tests/protocol/replication/test_pending.py",
    ),
    Mutant(
        OVERLAPS,
        "counts the copies of a former store because its clone is alive",
        "protocol/maintenance/former_stores.py",
        " or _is_doubtful(ctx, members, h)]",
        "]",
        "-x tests/protocol/shutdown/test_audit.py",
    ),
    Mutant(
        OVERLAPS,
        "never retries a failed publication of an adopted version",
        "protocol/maintenance/sweep.py",
        "        if self._is_adopted_without_copy(record) or ",
        "        if ",
        "-x tests/protocol/transfers/test_adopting.py",
    ),
    Mutant(
        OVERLAPS,
        "leaves an older replica at the path of its own restored version",
        "protocol/transfers/publication.py",
        "        if self._replaces_replica(record) or ",
        "        if ",
        "-x tests/protocol/core/test_overlaps.py",
    ),
    Mutant(
        OVERLAPS,
        "relies on a copy of its root to replace an older replica",
        "protocol/transfers/publication.py",
        "        return not self._older_at_path(record)",
        "        return True",
        "-x tests/protocol/shared_roots/test_sharing.py -k copy_of_our_root",
    ),
    Mutant(
        OVERLAPS,
        "expires the conflict copy of a version that was never replicated",
        "protocol/retention/versions/rules.py",
        ".was_durable = not unsent",
        ".was_durable = True",
        "-x tests/protocol/core/test_overlaps.py",
    ),
    Mutant(
        OVERLAPS,
        "a pending replication keeps the origin's former store",
        "protocol/replication/pending.py",
        "if store != pending.origin_store or is_shared(pending.record):",
        "if False:",
        "-x tests/protocol/transfers/test_adopting.py",
    ),
    Mutant(
        OVERLAPS,
        "accepts copies under a preemption notice once a drain is undone",
        "protocol/core.py",
        " or self.shutdown.has_notice or self.drain.active",
        " or self.drain.active",
        "-x tests/protocol/core/test_overlaps.py",
    ),
)
