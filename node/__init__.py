"""The running agent: performs what `protocol` decides, on sockets, files, clocks and signals.

`run` is the process, `agent` composes a node, `performer` has a line for each effect of the core, and `commits` makes
durable effects durable in groups. `last_flush` ends an agent: it waits for last files, then sends what is at risk.
`guessing` sends files ahead that are still being written, `tables` reads and commits a newcomer's rows in bulk. What
all parts share is `core`. `store_monitor` probes the root, and `restart` restarts an agent whose core has halted.
Around them:

| package | what it does |
|---|---|
| `watching` | finds users' files and takes them in |
| `network` | the one TCP port, and the sessions over which nodes talk |
| `bulk` | the way of the bytes: uploads, ranges, pulls, budgets |
| `transports` | other ways for them: aria2, rsync over SSH, a peer in between |
| `trust` | certificates, tokens, joining, renewal |
| `admin` | the local socket: what the command line and scripts ask |
| `page` | the page that `spore ui` opens, on loopback |
| `cli` | the command line |
| `config` | `distributed_hosts.yaml`, read and checked |
| `notices` | how a provider says that this machine will end |
| `finding` | single rows of the fleet's databases: `spore find` |
| `buckets` | S3, GCS and Azure, and `spore transfer` |
| `external` | copies outside the fleet: over SSH, and in buckets |
| `mirrors` | working directories and finished runs: `spore mirror`, `fetch`, `send` |
| `demo` | `spore demo` |

A new transport is one file in `transports` and a line in its table. A new command is a function in `cli`, named in
`cli.commands`. If it asks the agent something new, its arguments go into `admin.requests`, its method into
`admin.door`, and its answer into `admin.service` or one of the `*_answers`.
"""
