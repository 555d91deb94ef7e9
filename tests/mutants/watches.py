"""Mutants of watched directories and their restores."""

from __future__ import annotations

from mutant import CORRUPTING, LOSING, Mutant

SNAPSHOTS, RESTORES = (
    "tests/node/capture/watch/test_snapshotter.py -k",
    "tests/node/commands/restore/test_restore.py -k",
)

WATCH_MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        LOSING,
        "drops a deleted checkpoint while its successor is incomplete",
        "node/capture/watch/removals.py",
        "                kept = self.missing.path\n",
        "                kept = None\n",
        f"{SNAPSHOTS} a_torn_checkpoint",
    ),
    Mutant(
        LOSING,
        "takes an unmounted directory for one whose files were deleted",
        "node/capture/watch/root.py",
        "            is_other = self.identity != (status.st_dev, status.st_ino)\n",
        "            is_other = False\n",
        f"{SNAPSHOTS} vanished",
    ),
    Mutant(
        LOSING,
        "calls a node safe without asking for the parts of its watched directories",
        "node/agent/safety/inspection.py",
        "(*self.files.represented, *self.files.inputs, *parts)",
        "tuple(self.files.represented)",
        "tests/e2e/runs/test_watching.py -k moves_to_another_machine",
    ),
    Mutant(
        LOSING,
        "deletes a restored file that the user has edited",
        "node/commands/restore/refresh.py",
        " and is_same(self.record.entries[path]._replace(stamp=0), status, local)",
        "",
        "tests/node/commands/restore/test_repeated_restore.py -k only_the_users",
    ),
    Mutant(
        LOSING,
        "overwrites a local file that differs from the snapshot",
        "node/commands/restore/publication.py",
        '                move(source, f"{self.directory}/{path}")\n',
        "                pass\n",
        f"{RESTORES} local_data_is_set_aside",
    ),
    Mutant(
        CORRUPTING,
        "snapshots a checkpoint that changed while it was read",
        "node/capture/watch/change_reader.py",
        "        if mark_of(folder, self._unchecked_in(path)) != before.mark:\n",
        "        if False:\n",
        f"{SNAPSHOTS} changes_while_it_is_read",
    ),
    Mutant(
        CORRUPTING,
        "assumes that a file which grew was only appended to",
        "node/capture/watch/content.py",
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
        "node/saves/checkpoints.py",
        "    if lacks.endswith(UNREADABLE):\n",
        "    if False:\n",
        "tests/node/capture/watch/test_real_directories.py -k unreadable",
    ),
    Mutant(
        LOSING,
        "misses a write that keeps a file's size and time",
        "node/capture/watch/capture.py",
        "stamp_of(status, ctime_while_linked(status)) == old.stamp",
        "True",
        "tests/node/capture/watch/test_real_directories.py -k keeps_its_size",
    ),
    Mutant(
        LOSING,
        "a cut-off file replaces the whole save",
        "node/capture/watch/capture.py",
        "if may_be_finished or replaces_whole_save:",
        "if False:",
        "tests/node/capture/watch/test_whole_saves.py -k cut_off_save",
    ),
    Mutant(
        LOSING,
        "the copy of an open file replaces the closed version",
        "node/capture/watch/unfinished.py",
        "copy = self._capture.path_of_copy(original)",
        "copy = original",
        "tests/node/capture/watch/test_whole_saves.py -k goes_beside",
    ),
    Mutant(
        LOSING,
        "lists a file before `spore run` could record it as unclosed",
        "node/capture/watch/staging.py",
        "batch.read_at = time.monotonic()",
        "pass",
        "tests/node/capture/watch/test_whole_saves.py -k just_after",
    ),
    Mutant(
        LOSING,
        "takes a file that a kill closed for a finished one",
        "node/run/command/kills.py",
        "if number in ABRUPT:\n            return True",
        "if number in ABRUPT:\n            return False",
        "tests/node/run/test_kills.py -k once",
    ),
    Mutant(
        LOSING,
        "resumes from the checkpoint that was copied last",
        "protocol/steps.py",
        "if not is_behind(path, head) or depths.get(path, 0) > depths.get(head, 0):",
        "if True:",
        "tests/protocol/test_steps.py -k step_decides",
    ),
)
