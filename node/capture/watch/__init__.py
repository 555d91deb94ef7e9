"""Protects any directory in place, as a stream of snapshots (`spore watch`). `storage.snapshots` has their format.

- `service` has the watches of an agent, and `registry` persists them.
- `watch` is the loop of one directory. `inbox`, `events` and `schedule` say when it updates, and `updater` commits.
- `snapshotter` brings a listing up to date in a thread, in these steps:
  1. `root` refuses a directory that is unmounted or half restored. `rechecks` and `scan` find the changes.
  2. `change_reader` groups them into batches. `node.saves`, `files.readiness` and `file_sets` find the whole ones.
     For `spore run`, `run_reader` extends it: `saves` groups the files of any format, and `save_gate` admits them.
     `moment` says up to which size the appended files are read.
  3. `capture` decides about each file. `file_store`, `databases`, `continuous` and `parts` store the content.
     `crash_damage` keeps the listed version of a file that a power cut has emptied.
  4. `staging` enters the batches into the listing. `removals`, `run_removals` and `lost_parts` remove entries.
  5. `unfinished` stores the files that stay pending as `NAME~incomplete`, periodically and in a flush.
  6. `early_reader` stores the closed files of pending saves as `early_parts`, which leave before their snapshot.
- `node.base.files.exclusions` and `access` decide which files are read, and `withholding` which of them guests get.
  `protocol.streams` decides which snapshots are kept.
"""
