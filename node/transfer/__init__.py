"""`spore transfer`: many files between a bucket and a folder, or from the fleet's artifacts to a bucket.

The work is a `passes.Pass` over one sorted list: what is there already stays, the rest is moved. The store and the
folder are the only memory, so any attempt may end at any moment. Without nodes it runs in the user's process
(`alone`). With nodes the user's `Order` is a replicated record, and each node's agent starts a `worker`, which lists
for itself, takes its `shares`, and says how it stands in a record of its own. Nobody leads, not even the command.

| the work | |
|---|---|
| `orders` | what is asked, and what each node says of its part |
| `files`, `landing` | a folder that is read; a folder that is written |
| `ways`, `moves` | a source and a destination; one file between them |
| `shares`, `passes` | who moves what; one node's part of it |

| together | |
|---|---|
| `teams` | from everybody's words: who takes part, what comes next, how it has ended |
| `worker`, `line` | the process of one node; its connection to the agent |
| `summons`, `shifts`, `desk` | in the agent: hears orders; keeps workers running; answers them |
| `papers`, `states`, `rights` | the records; which buckets a node may use |
| `reports`, `estimates` | `result_all.json` and `--retry`; time and cost |
"""
