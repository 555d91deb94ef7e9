"""The agent and the command line. This package performs the I/O that `protocol` decides on.

Each subpackage imports only from those below it in this table:

| package | job |
|---|---|
| `cli`, `demo` | the `spore` command, one module per subcommand; `spore demo` |
| `run`, `recovery` | `spore run`, the main job; `--store`, which needs no agent |
| `restore` | `spore restore` |
| `workflows` | multi-step operations that run in the user's process, such as put, get and adopt |
| `daemon` | the agent's process: start, signals and exit code |
| `dashboard` | the web UI of `spore ui` |
| `api` | the server of the local socket, and its handlers |
| `agent` | builds the services, executes the core's effects and runs the background tasks |
| `reader` | finds records and content in roots and downloaded backups |
| `backup` | backups outside the cluster |
| `directories` | directory artifacts of many files, stored as snapshots |
| `watch`, `transfer` | watched directories and multi-host checkpoints; `spore transfer` |
| `mirror` | mirrors of working directories |
| `live` | the streams of live databases and logs |
| `streams`, `alerts` | writing streams and assembling their replicas; delivering alerts |
| `enrollment`, `objectstore` | joining a cluster; clients for S3, GCS and Azure |
| `dbsearch`, `preemption` | `spore find`; preemption notices |
| `runtime` | the services that all parts of an agent share |
| `transports`, `network`, `bulk` | aria2, rsync and relays; the TCP port and peer sessions; the built-in data path |
| `ingest` | finds users' files and records them |
| `pki`, `config` | certificates and tokens; the hosts file |
| `render`, `ipc`, `host` | output formatting; the local socket's protocol and client; operating system helpers |

To add a command, write a module in `cli.cmd` and list it in `cli.app`. To add a request, add a route to
`ipc.routes` and a method to a handler in `api.handlers`.
"""
