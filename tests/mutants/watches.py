"""Mutants of watched directories and their restores."""

from __future__ import annotations

from mutant import CORRUPTING, FILLING, LOSING, Mutant

SNAPSHOTS, RESTORES = "tests/node/watch/test_snapshotter.py -k", "tests/node/watch/test_restore.py -k"

WATCH_MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        LOSING,
        "drops a deleted checkpoint while its successor is incomplete",
        "node/watch/snapshotter.py",
        "                kept = newest\n",
        '                kept = ""\n',
        f"{SNAPSHOTS} a_torn_checkpoint",
    ),
    Mutant(
        LOSING,
        "takes an unmounted directory for one whose files were deleted",
        "node/watch/snapshotter.py",
        "            is_other = self.identity != (status.st_dev, status.st_ino)\n",
        "            is_other = False\n",
        f"{SNAPSHOTS} vanished",
    ),
    Mutant(
        LOSING,
        "calls a node safe without asking for the parts of its watched directories",
        "node/agent/safety/files.py",
        "        self.represented += watches.digests()\n",
        "",
        "tests/e2e/test_watching.py -k moves_to_another_machine",
    ),
    Mutant(
        LOSING,
        "overwrites a local file that differs from the snapshot",
        "node/workflows/restore/publication.py",
        '                _move(f"{self._root}/{path}", f"{self.directory}/{path}")\n',
        "                pass\n",
        f"{RESTORES} local_data_is_set_aside",
    ),
    Mutant(
        CORRUPTING,
        "snapshots a checkpoint that changed while it was read",
        "node/watch/snapshotter.py",
        "        if mark_of(folder) != before.mark:\n",
        "        if False:\n",
        f"{SNAPSHOTS} changes_while_it_is_read",
    ),
    Mutant(
        CORRUPTING,
        "assumes that a file which grew was only appended to",
        "node/watch/content.py",
        "    if whole.hexdigest() != old.text:\n",
        "    if False:\n",
        f"{SNAPSHOTS} an_open_log",
    ),
    Mutant(
        CORRUPTING,
        "restores a path that leaves the directory",
        "storage/snapshots/entries.py",
        "    if problem := path_problem(path):\n",
        '    if problem := "":\n',
        f"{RESTORES} hostile",
    ),
    Mutant(
        LOSING,
        "takes a checkpoint that it cannot read for a torn one, which a preempted run may leave out",
        "node/watch/checkpoints.py",
        "    if lacks.endswith(UNREADABLE):\n",
        "    if False:\n",
        "tests/node/watch/test_real_directories.py -k unreadable",
    ),
    Mutant(
        LOSING,
        "misses a write that keeps a file's size and time",
        "node/watch/capture.py",
        "status.st_nlink < linked.st_nlink",
        "True",
        "tests/node/watch/test_real_directories.py -k keeps_its_size",
    ),
    Mutant(
        FILLING,
        "never rewrites a pack",
        "storage/snapshots/packs.py",
        "        chosen.update(numbers)\n",
        "",
        f"{SNAPSHOTS} bounded_waste",
    ),
)
