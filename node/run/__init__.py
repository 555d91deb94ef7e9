"""`spore run`: restores a directory, runs a command while the agent watches it, and flushes it when the command ends.

Start with `attempt`, which has the sequence. `resources` lists all that an attempt holds, and `preparation` leads the
second and third step. Each step has a package:

1. `agent` finds or starts the agent, after joining a cluster or making a private node for a bucket.
2. `writer` locks the directories and takes their leases, so that this attempt is the only writer.
3. `restoring` brings back the newest snapshot, the code and the data, and begins the watches.
4. `checkpoint` chooses the checkpoint, and passes it to the command.
5. `command` runs the command, records its output, and follows its saves.
6. `conclusion` waits until the last writes are durable, and decides the state and the last message.

`hosts` adds to steps 2 and 3 for a job on several hosts. `rehearsal` implements `--rehearse`, and `logs` `spore logs`.
"""

EXIT_UNSAFE = 74  # EX_IOERR of sysexits.h: the command ended, but its last writes have too few copies
EXIT_PREEMPTED = 75  # EX_TEMPFAIL: the command was stopped, its directory is safe, and the run is not finished
EXIT_CANNOT_EXECUTE = 126  # as in a shell
EXIT_NOT_FOUND = 127  # as in a shell
