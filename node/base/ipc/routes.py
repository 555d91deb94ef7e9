"""The routing table of the local socket, with each command's handler, arguments and bounds.

docs/reference/socket-commands.md is generated from `ROUTES`, its comments, and the return types of the handlers.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from protocol.clock import HLC_MAX

COPIES_MAX = 10_000  # no fleet is larger
SECONDS_MAX = 10 * 365 * 86_400.0  # a client that wants to wait longer passes 0, which means no timeout
SIZE_MAX = (1 << 63) - 1  # the largest file size, and the largest integer in SQLite
PUT_BYTES_MAX = 1 << 50  # 1 PiB; a larger size is a client's mistake, and the agent does not wait for its bytes
ANY_NAME = ""  # as `Route.reads`: no argument limits the names that the command reads


@dataclass(frozen=True, slots=True)
class Argument:
    """One argument of a command. `default` is `...` if the argument is required."""

    type: type
    default: Any = ...
    maximum: float = 0


@dataclass(frozen=True, slots=True)
class Route:
    """One command. The method with the command's name in `node.agent.api.handlers.<handler>` receives the arguments."""

    handler: str
    arguments: Mapping[str, Argument]
    owners_only: bool = False  # it destroys data or admits nodes, as do `verify` with `rebuild` and `put` with `origin`
    takes_user: bool = False  # the method also receives the caller's user id, which is 0 for root and the agent's user
    # If set, the command first waits for the fleet's batched rows. This is the argument that selects its names.
    reads: str | None = None


_TEXT = Argument(str)
_WORD = Argument(str, "")
_GLOB = Argument(str, None)
_DURATION = Argument(float, ..., SECONDS_MAX)
_COPIES = Argument(int, 0, COPIES_MAX)
_SECONDS = Argument(float, 0.0, SECONDS_MAX)
_OFFSET = Argument(int, 0, SIZE_MAX)
_FLAG = Argument(bool, False)

ROUTES: Mapping[str, Route] = {
    # --- Artifacts ---
    # Accepts an artifact, and optionally waits for copies.
    "put": Route(
        "put",
        {
            "kind": _TEXT,  # a kind of the hosts file
            "name": _TEXT,  # the name below the kind
            "size": Argument(int, ..., PUT_BYTES_MAX),  # the number of bytes that follow
            "mode": Argument(int, 0o644, 0o777),  # permission bits; 420 is 0644
            "wait_copies": _COPIES,  # remote copies to wait for
            "domains": _COPIES,  # failure domains to wait for; 0: as many as possible
            "timeout_seconds": _SECONDS,  # the longest wait; 0: no limit
            "origin": _WORD,  # for adoption: the node that accepted it. `name` is then the full name
            "hlc": Argument(int, 0, HLC_MAX),  # for adoption: its timestamp
            "digest": _WORD,  # for adoption: its digest in hexadecimal. `meta` is then the record's whole metadata
            # A JSON list of pairs. `["mtime", NANOSECONDS]` is the modification time. With `["rotated", 1]`, this
            # node's copy may be evicted once newer checkpoints of its series are durable. `["source", PATH]` is the
            # absolute source path, percent-encoded; only its hash is stored. `["on_disk", "28,29,30"]` needs `source`,
            # and lists the step numbers in its directory, so that a full cluster knows which steps the trainer has
            # deleted.
            "meta": _WORD,
            "outside": _FLAG,  # ignored
            "snapshot": _FLAG,  # the content is a SQLite snapshot, which receivers check
            "folder": _FLAG,  # the content is a directory archive
            "share": _WORD,  # a JSON object with `job`, `save` and `keep_last`: the archive is a share
            "files": Argument(list, None),  # pairs of an offset and a length: the ranges that are passed as descriptors
        },
    ),
    # Reads a directory of many files and stores it as a snapshot. After an empty response, the client must `put` an
    # archive.
    "put_directory": Route(
        "directories",
        {
            "kind": _TEXT,  # a kind of the hosts file
            "artifact": _TEXT,  # the name below the kind
            "source": _TEXT,  # the directory's real path, percent-encoded
            # The XOR, over it and its subdirectories, of the 6-byte big-endian BLAKE2b of the text `DEVICE INODE`.
            "mark": Argument(int),
            "explain": _FLAG,  # respond with `why_archive` instead of an empty object
            "wait_copies": _COPIES,  # as for `put`
            "domains": _COPIES,  # as for `put`
            "timeout_seconds": _SECONDS,  # as for `put`
        },
        takes_user=True,
    ),
    # Stores a checkpoint by hard links, until it is durable. Fails with `not_found` if it cannot; then use `put`.
    "put_held": Route(
        "held",
        {
            "kind": _TEXT,  # a kind of the hosts file
            "artifact": _TEXT,  # the name below the kind
            "path": _TEXT,  # the absolute path of a file or directory
            "inode": Argument(int),  # its inode as the client sees it
            "meta": _WORD,  # as for `put`
        },
        takes_user=True,
    ),
    # Says whether `put` accepts `files`.
    "descriptors": Route("put", {}),
    # Fetches an artifact. A directory is sent as tar. For a multi-host checkpoint, `blake3` is empty and the agent
    # verifies each chunk.
    "get": Route(
        "get",
        {
            "name": _TEXT,
            "version": _WORD,  # a digest prefix; none: the newest
            "newest": _FLAG,  # treat `name` as a glob, and fetch the match that was saved last
            "check": _FLAG,  # hash the bytes while sending, and end with an error on a mismatch
            "at": Argument(float, 0.0, SIZE_MAX),  # a Unix time: the last version or snapshot from before it
            # For a multi-host checkpoint: the host whose file is meant where the hosts' files differ.
            "host": Argument(int, -1),
            "only": Argument(list, None),  # for a multi-host checkpoint: the paths to fetch
            # Send the bytes straight from the holders, without staging them; a file in a directory then has an empty
            # `blake3`. The row has `verified` if the agent checks each chunk that it sends.
            "direct": _FLAG,
            "by_parts": _FLAG,  # the row may name the `snapshot` of a live file or of a directory of many files
            "resume": _WORD,  # the digest of an interrupted download
            # Its `[start, end]` byte ranges that you have, ascending; they are left out if the row has `resumed`.
            "skip": Argument(list, None),
        },
        takes_user=True,
        reads="name",
    ),
    # Returns the name for a path, and ingests the path in place if a kind matches it under that name.
    "take": Route(
        "take",
        {
            "path": _TEXT,  # an absolute path, with no symlink before its last component
            "inode": Argument(int, 0),  # the inode that the client sees; if the agent sees another, it ingests nothing
            "inside": Argument(list, None),  # for a directory: some of its files, which determine the kind
            "kind": _WORD,  # none: the first kind whose globs match, or else `file`
            "name": _WORD,  # the name below the kind; none: the path below the root, or else the file name
            "timeout_seconds": _SECONDS,  # the time for ingestion; 0: ten minutes
        },
    ),
    # Finds the match that was saved last.
    "latest": Route(
        "listing",
        {
            "glob": _TEXT,  # ranked as by `get --newest`
        },
        reads="glob",
    ),
    # Waits until the root has a new version of the match that was saved last.
    "arrival": Route(
        "arrival",
        {
            "glob": _TEXT,  # ranked as by `get --newest`
            "after": _WORD,  # the `version` of the previous answer
            "timeout_seconds": _SECONDS,  # the longest wait; 0: no limit
        },
        reads="glob",
    ),
    # Finds the full name for a path or a suffix. Every other request takes exact names.
    "resolve": Route(
        "resolve",
        {
            "text": _TEXT,  # what the user typed
            "path": _WORD,  # that text as an absolute path, with no symlink before its last component
            "exists": _FLAG,  # the path exists, so a file that is not ingested yet resolves too
        },
        reads="text",
    ),
    # Stores the newest version at its path in this node's root.
    "here": Route("conflict", {"name": _TEXT}, reads="name"),
    # Lists artifacts.
    "ls": Route("listing", {"glob": _GLOB}, reads="glob"),
    # Lists one page of artifacts, by name.
    "browse": Route(
        "listing",
        {
            "glob": _GLOB,
            "after": _WORD,  # the last name of the previous page
            "limit": Argument(int, 100, 1_000),  # the page size, at most 1,000
        },
        reads="glob",
    ),
    # Reads byte ranges without a local copy.
    "read": Route(
        "ranges",
        {
            "name": _TEXT,  # the full name, which may continue with a path inside the artifact
            "version": _WORD,  # a digest prefix; none: the newest version
            # Lists of a path below `name` (empty for `name` itself), an offset and a length. A range that ends after
            # its file is an `invalid_request`.
            "ranges": Argument(list, None),
        },
        takes_user=True,
        reads="name",
    ),
    # Lists one directory of an artifact or a snapshot. The first row describes `name`.
    "files": Route(
        "ranges",
        {
            "name": _TEXT,  # as for `read`
            "version": _WORD,  # as for `read`
        },
        takes_user=True,
        reads="name",
    ),
    # Lists the files of a directory artifact.
    "contents": Route("get", {"name": _TEXT}, reads="name"),
    # Lists an artifact's holders.
    "where": Route("listing", {"name": _TEXT}, reads="name"),
    # Lists the kept versions.
    "versions": Route("listing", {"name": _TEXT}, reads="name"),
    # Finds the databases that contain a row.
    "find": Route(
        "find",
        {
            "key": _TEXT,  # the row's id; a number as its digits
            "glob": _GLOB,
            "rows": _WORD,  # `TABLE.COLUMN`; none: each kind's setting
            "fetch": _FLAG,  # fetch databases that no holder can search
            # Stop and list the unsearched databases; 0: no limit.
            "timeout_seconds": Argument(float, 60.0, SECONDS_MAX),
        },
        takes_user=True,
        reads="glob",
    ),
    # Counts the rows of each database.
    "counts": Route(
        "find",
        {
            "glob": _GLOB,
            "rows": _WORD,  # as for `find`
            "fetch": _FLAG,  # as for `find`
            "timeout_seconds": Argument(float, 60.0, SECONDS_MAX),  # as for `find`
        },
        takes_user=True,
        reads="glob",
    ),
    # Reports the replication progress of an artifact or of the whole backlog.
    "progress": Route(
        "progress",
        {
            "name": _WORD,  # the full name; none: all pending artifacts and repairs
            "copies": _COPIES,  # the remote copies to measure against; 0: as the policy requires
        },
    ),
    # Deletes a name or one version.
    "rm": Route(
        "removal",
        {
            "name": _TEXT,
            "version": _WORD,  # a digest prefix: delete only this version
        },
        owners_only=True,
        reads="name",
    ),
    # Deletes a run or its older saves. Returns no row if the arguments do not select the run.
    "rm_run": Route(
        "removal",
        {
            "name": _TEXT,
            "history": _FLAG,  # only its older saves
            "version": _WORD,  # with `history`: only the save with this id or digest prefix
            "finished": _FLAG,  # only if it has finished
            "older_seconds": _SECONDS,  # with `finished`: the minimum age
            "purge": _FLAG,  # also empty its trash
            "dry_run": _FLAG,  # delete nothing
        },
        owners_only=True,
    ),
    # Deletes names whose newest version is old.
    "expire": Route(
        "removal",
        {
            "glob": _TEXT,
            "older_seconds": _DURATION,  # the minimum age
        },
        owners_only=True,
        reads="glob",
    ),
    # Lists the artifacts that `spore rm` would delete.
    "matching": Route(
        "removal",
        {
            "pattern": _TEXT,  # a name, a glob or a prefix
            # List the artifacts that `expire` would delete; `pattern` is then a glob.
            "older_seconds": Argument(float, None, SECONDS_MAX),
        },
        reads="pattern",
    ),
    # Deletes the listed names, unless they have changed.
    "rm_listed": Route(
        "removal",
        {
            "artifacts": Argument(list),  # lists of `name`, `digest` and `folder`, as `matching` returned them
            "inputs": _FLAG,  # also the watched directories that runs hold as inputs
        },
        owners_only=True,
        reads=ANY_NAME,
    ),
    # Lists the trash of all nodes.
    "trash": Route(
        "trash",
        {
            "pattern": _WORD,  # a name, a glob or a prefix
        },
    ),
    # Erases deleted names from every trash and backup, and lists the nodes and backups that may still have copies.
    "erase": Route(
        "erasure",
        {
            "names": Argument(list),  # full names
        },
        owners_only=True,
        reads=ANY_NAME,
    ),
    # Restores from the trash.
    "undelete": Route(
        "trash",
        {
            "pattern": _TEXT,  # a name, a glob or a prefix
            "version": _WORD,  # a digest prefix; none: the newest in the trash
            "replace": _FLAG,  # make it the newest version, even if the name has a live one
        },
        owners_only=True,
        reads="pattern",
    ),
    # Says which records are worth adopting.
    "missing": Route(
        "put",
        {
            "records": Argument(list),  # lists of name, timestamp, origin, hexadecimal digest, and metadata pairs
            # When the disk last received deletions, in ms since 1970; 0: the records were never replicated.
            "left_ms": Argument(int, 0, SIZE_MAX),
        },
        reads=ANY_NAME,
    ),
    # Like `missing`, for the records of streams. Adds those whose content the cluster has.
    "adopt_records": Route(
        "adoption",
        {
            "records": Argument(list),  # records as lines of a snapshot document
            "left_ms": Argument(int, 0, SIZE_MAX),  # as for `missing`
        },
        owners_only=True,
        reads=ANY_NAME,
    ),
    # Stores the replicas that have outlived this node's store, if no live node has their data.
    "adopt_survivors": Route(
        "adoption",
        {
            "root": _TEXT,  # a real path; nothing happens unless it is this node's root
        },
        owners_only=True,
    ),
    # On a node without peers, adds the snapshots that its buckets have of a stream, and copies its holds and lease in
    # both directions. Fails if a bucket cannot be listed.
    "adopt_stream": Route(
        "adoption",
        {
            "name": _TEXT,  # the stream, such as `watch/run7`
        },
        owners_only=True,
    ),
    # --- Safety ---
    # Waits for remote copies.
    "wait": Route(
        "safety",
        {
            "name": _TEXT,
            "copies": Argument(int, ..., COPIES_MAX),  # remote copies to wait for
            "domains": _COPIES,  # failure domains to wait for; 0: as many as possible
            "timeout_seconds": _SECONDS,  # the longest wait; 0: no limit
            "give_up": _FLAG,  # fail with `not_enough_nodes` if too few nodes are up and accept replicas
        },
        reads="name",
    ),
    # Waits until every bucket that takes the artifact has it.
    "outside": Route(
        "safety",
        {
            "name": _TEXT,
            "timeout_seconds": _SECONDS,  # the longest wait; 0: no limit
        },
        reads="name",
    ),
    # Uploads the at-risk artifacts now.
    "flush": Route(
        "safety",
        {
            "deadline_seconds": _DURATION,  # the latest time to respond
        },
    ),
    # Says whether the machine can be destroyed.
    "safe": Route(
        "safety",
        {
            "deadline_seconds": _DURATION,  # the latest time to respond
            "outside": _FLAG,  # also require verified copies in the buckets
            "ignore": Argument(list, None),  # patterns of unprotected files that may be lost
            "ending": Argument(list, None),  # patterns of nodes that will be destroyed with this one
            "local": _FLAG,  # with `ending`: check only this node's data
            # The caller asks this machine's other nodes too, and those that said yes have `verified` these directories.
            "elsewhere": Argument(list, None),
            "destinations": _FLAG,  # with `elsewhere`: also check the destinations of SSH mirrors, and earlier runs
            "beside": Argument(list, None),  # this cluster's other nodes on this machine, whose copies do not count
            "near": _WORD,  # also check the runs that are recorded around this absolute path; not for other users
        },
        takes_user=True,
    ),
    # Adds a directory to those that `safe` walks.
    "place": Route(
        "safety",
        {
            "path": _TEXT,  # absolute, without symlinks
            "forget": _FLAG,  # stop walking it instead
            "name": _WORD,  # the watch from which some paths were just restored into it
            "snapshot": _WORD,  # and their snapshot
        },
        takes_user=True,
    ),
    # Lists the root's content that the manifest does not know.
    "unknown_content": Route(
        "safety",
        {
            "root": _TEXT,  # a real path; the list is empty unless it is this node's root
        },
    ),
    # Prepares the node to stop.
    "drain": Route(
        "safety",
        {
            "copies": _COPIES,  # required remote copies; 0: as the policy requires
            "deadline_seconds": Argument(float, 3600.0, SECONDS_MAX),  # the latest time to respond
            "undo": _FLAG,  # accept replicas again
        },
        owners_only=True,
        reads=ANY_NAME,
    ),
    # Lists the at-risk artifacts.
    "risk": Route(
        "risk",
        {
            "cluster": _FLAG,  # cover the whole cluster
        },
        reads=ANY_NAME,
    ),
    # Lists the files in the root and in watched directories that are not replicated.
    "unprotected": Route("unprotected", {}),
    # Hashes everything that the node holds.
    "verify": Route(
        "status",
        {
            "rebuild": _FLAG,  # a running agent refuses `true`
        },
    ),
    # --- Watched directories ---
    # Starts a watch, or changes its retention. Here and below, a `name` may have the prefix `watch/`.
    "watch": Route(
        "watch",
        {
            "path": _TEXT,  # an absolute path
            "name": _WORD,  # by default, derived from the path
            "keep_last": Argument(int, 0, 1_000),  # the saves to keep; 0 changes nothing
            "force": _FLAG,  # start a new history if the name has another directory's snapshots
            # As for `share`. Checkpoint directories with files named after ranks then become shares.
            "job": Argument(dict, None),
            "series": _WORD,  # they are named `watch/SERIES/PATH`; none: the watch's name
        },
        takes_user=True,
    ),
    # Stops a watch, and keeps its snapshots.
    "unwatch": Route(
        "watch",
        {
            "name": _TEXT,  # a name or an absolute path
        },
        takes_user=True,
    ),
    # Lists the watched directories of the cluster.
    "watches": Route(
        "watch",
        {
            # Besides this node's running watches, list only: none (`running`), those of no run (`plain`), those at or
            # below `watch/NAME`, or those that an absolute path has had here.
            "only": _WORD,
        },
        takes_user=True,
    ),
    # Scans now, and waits until that snapshot is durable.
    "snapshot": Route(
        "watch",
        {
            "name": _TEXT,  # a name or an absolute path
            "timeout_seconds": _SECONDS,  # the longest wait
            "ended": _FLAG,  # the writer has exited, so nothing needs time to settle
            "succeeded": _FLAG,  # the writer has finished, so a checkpoint that seems incomplete is stored as it is
            "skip_cut_off": _FLAG,  # with `ended`: if only saves that are provably cut off remain, do not store them
        },
        takes_user=True,
    ),
    # Lists the snapshots of a name, the current one first.
    "snapshots": Route("watch", {"name": _TEXT}, reads="name"),
    # Lists the retired snapshots and saves that a node or a bucket still has. `part` then serves them, without ranges.
    "retired": Route(
        "retired",
        {
            "name": _TEXT,
            "timeout_seconds": _SECONDS,  # for each node; 0: 30 seconds
        },
    ),
    # Keeps a snapshot until its label is released.
    "hold": Route(
        "history",
        {
            "name": _TEXT,
            "label": _TEXT,  # up to 64 letters, digits and `_.=+-`
            "snapshot": _WORD,  # the snapshot's id; by default, the current one
        },
        takes_user=True,
        reads="name",
    ),
    # Ends a hold.
    "release": Route(
        "history",
        {
            "name": _TEXT,
            "label": _TEXT,  # as given to `hold`
        },
        takes_user=True,
    ),
    # Makes a snapshot of a run the current one. Fails with `conflict` while the run is live.
    "rollback": Route(
        "history",
        {
            "name": _TEXT,
            "snapshot": _TEXT,  # the snapshot's id
        },
        takes_user=True,
        reads="name",
    ),
    # Fetches a snapshot's index or part.
    "part": Route(
        "watch",
        {
            "name": _TEXT,
            "snapshot": _TEXT,  # the snapshot's id
            "digest": _WORD,  # the part; by default, the index
            "start": _OFFSET,  # the first byte to send
            "end": _OFFSET,  # the byte after the last; you must then verify the bytes if the row's `blake3` is empty
            "artifact": _FLAG,  # `name` is a live file or a directory of many files, and not a watch
            "damaged": _FLAG,  # send the unverified bytes that are left of a part which cannot be read
        },
        takes_user=True,
    ),
    # Notes that a directory has a snapshot, so that a watch continues it.
    "restored": Route(
        "watch",
        {
            "name": _TEXT,
            "path": _TEXT,  # an absolute path
            "snapshot": _TEXT,  # the snapshot's id
        },
        takes_user=True,
    ),
    # --- Multi-host checkpoints ---
    # Says whether every member can store shares, and whether the policy for `name` needs one artifact.
    "share_host": Route(
        "shares",
        {
            "name": _WORD,  # the checkpoint that the caller is about to store
        },
    ),
    # Commits this host's share from a directory. Fails with `not_found` if the agent cannot read it; then use `put`.
    "share": Route(
        "shares",
        {
            "name": _TEXT,
            "path": _TEXT,  # an absolute path
            "inode": Argument(int),  # the directory's inode as the client sees it
            # An object with `id` (the same on all hosts, and new for each attempt), `host`, `hosts`, `ranks` (of this
            # host), `world` and `nodes` (of all hosts).
            "job": Argument(dict),
            "save": _TEXT,  # the same on all hosts, and new for each save
            # The relative paths to store; none: all, if the framework's rules find them finished.
            "files": Argument(list, None),
            # The saves of the series to keep; 0: the kind's `versions` of each name, until the holders are full.
            "keep_last": Argument(int, 0, 1_000),
            "as_is": _FLAG,  # without `files`: store all, whatever the framework's rules find
        },
        takes_user=True,
    ),
    # Lists up to 1,000 saves, newest first.
    "saves": Route(
        "shares",
        {
            "name": _TEXT,  # the full name, or a prefix that ends in `/`
        },
    ),
    # Lists each host's files in a whole save.
    "save_files": Route(
        "shares",
        {
            "name": _TEXT,
            "version": _WORD,  # a digest prefix; none: the newest whole save
        },
        takes_user=True,
    ),
    # --- Runs ---
    # Lists the runs of the cluster.
    "runs": Route(
        "runs",
        {
            "name": _WORD,  # list only this run, with its attempts
        },
        takes_user=True,
    ),
    # Catches up with the peers' records, and describes a run.
    "run_state": Route(
        "runs",
        {
            "run": _TEXT,
            "timeout_seconds": _SECONDS,  # the longest wait
        },
    ),
    # Takes the lease, or fails with `conflict` if the run has a live writer.
    "run_begin": Route(
        "runs",
        {
            "run": _TEXT,
            "token": _TEXT,  # random hexadecimal digits that identify the writer
            "force": _FLAG,  # replace a silent writer although too few nodes answer
        },
    ),
    # Renews the lease, and waits up to two seconds for news. A lease that is not renewed for ten seconds ends as
    # `interrupted`.
    "run_hold": Route(
        "runs",
        {
            "run": _TEXT,
            "token": _TEXT,  # as given to `run_begin`
            "stopping": _FLAG,  # the command was asked to stop; a stopping agent waits for its last save
            "deadline": Argument(float, 0.0, 1e12),  # the preemption deadline that the caller knows, in Unix time
        },
    ),
    # Announces the watch that the lease's holder starts next, and protects the snapshot that it may displace.
    "run_attempt": Route(
        "runs",
        {
            "run": _TEXT,  # the name of the run's or the host's lease
            "token": _TEXT,  # as given to `run_begin`
            "name": _TEXT,
            "path": _TEXT,  # its absolute path, without symlinks
            "program": _WORD,  # becomes the snapshots' `command`; at most 40 bytes
            "again": _FLAG,  # the run had finished
            "force": _FLAG,  # a snapshot counts as safe even if most persistent nodes are unreachable
            "checkpoints": Argument(list, None),  # the globs of `--checkpoints`
        },
    ),
    # Chooses and records the versions of a run's inputs.
    "run_inputs": Route(
        "inputs",
        {
            "run": _TEXT,
            "names": Argument(list),  # watched directories and artifacts
            "token": _WORD,  # the lease's token; without it, the response has the choice of the job's first host
            "newest": _FLAG,  # do not keep the recorded versions
            "job": _WORD,  # the id of a job with several hosts
        },
    ),
    # Scans the directory. The resulting snapshot is protected as the start of the command.
    "run_started": Route("runs", {"name": _TEXT}, takes_user=True),
    # Records that the lease's holder starts its command now.
    "run_report": Route(
        "runs",
        {
            "run": _TEXT,
            "token": _TEXT,  # as given to `run_begin`
            "command_line": _WORD,  # shown with the attempt
            "checkpoint": _WORD,  # the path of the checkpoint that the command starts with
        },
        takes_user=True,
    ),
    # Records how the command has continued, for `spore runs` and the alerts.
    "run_resumption": Route(
        "runs",
        {
            "run": _TEXT,
            "token": _TEXT,  # as given to `run_begin`
            "edited": _WORD,  # the names of the source files that have changed since its checkpoint
            "started_over": _FLAG,  # it repeats the work of a checkpoint
            "unseeded": _FLAG,  # a later attempt will start over for lack of a seed; this stays set
        },
    ),
    # Compares a run's saves with the uplink, the holders' space and the quota.
    "run_fit": Route(
        "runs",
        {
            "run": _TEXT,
            # Assume that this node writes saves of this size; 0: use the run's own.
            "save_bytes": Argument(int, 0, PUT_BYTES_MAX),
            "interval_seconds": _SECONDS,  # the time between such saves
        },
    ),
    # Scans the directory, and lists its last 256 whole checkpoints.
    "run_checkpoints": Route("runs", {"name": _TEXT}, takes_user=True),
    # Scans the directory, and begins to observe whether another program reads one of some files.
    "run_expect": Route(
        "runs",
        {
            "name": _TEXT,  # the watch's name or path
            "files": Argument(list),  # up to 256 paths in its directory
            "checkpoint": Argument(str, None),  # the one that the command is given; the first files belong to it
            "depths": _FLAG,  # once the command has loaded it, its saves count as newer whatever their steps
        },
        takes_user=True,
    ),
    # Says whether one was read. `scanning` means to ask again, and `doubtful` that a long scan may have hidden the
    # read.
    "run_read": Route(
        "runs",
        {
            "name": _TEXT,  # the watch's name or path
            "saved": Argument(str, None),  # the first checkpoint that the command has saved
            "automatic": _FLAG,  # automatic resume has passed it a checkpoint
            "declined": _FLAG,  # automatic resume has passed it none, and has told the user why
        },
        takes_user=True,
    ),
    # Puts a note into one host's lease, which is named `RUN/seat-N`, and lists the leases of all hosts.
    "run_meet": Route(
        "runs",
        {
            "run": _TEXT,  # the name of the host's lease
            "token": _TEXT,  # as given to `run_begin`
            "note": _TEXT,  # up to 1,800 ASCII characters for the other hosts
        },
    ),
    # Appends to the output of a run's command.
    "run_output": Route(
        "output",
        {
            "run": _TEXT,
            "host": Argument(int, 0, 999_999),  # the host's number
            "attempt": _TEXT,  # as `token` for `run_begin`
            "text": _WORD,  # whole lines
            "writer": _WORD,  # hexadecimal digits that identify the sender, so that text that it repeats is stored once
            "position": _OFFSET,  # the number of characters that this writer has sent before `text`
            "unfinished": Argument(str, None),  # replaces the lines after them that may still be redrawn
            "more": _FLAG,  # more text follows at once, so do not commit yet
            "ended": _FLAG,  # the command has ended
            "timeout_seconds": _SECONDS,  # the longest wait for copies after `ended`
        },
        takes_user=True,
    ),
    # Reads one host's output. It has a piece for each attempt, and another after each restart of its agent.
    "run_log": Route(
        "output",
        {
            "run": _TEXT,
            "host": Argument(int, 0, 999_999),  # the host's number
            "lines": Argument(int, 50),  # the number of last lines, or -1 for all
            "after": Argument(dict, None),  # instead of `lines`: the `end` that was last read of each `session`
        },
        takes_user=True,
    ),
    # Records how the run ended. A node without peers first sends its alerts.
    "run_end": Route(
        "runs",
        {
            "run": _TEXT,
            "token": _TEXT,  # as given to `run_begin`
            "state": _TEXT,  # `finished`, `failed`, `preempted`, `stopped` or `unsafe`
            "exit_code": Argument(int, 0, 255),  # the exit code of `spore run`
            "last": _FLAG,  # the agent's user stops it next, so it need not wait for more writes
        },
        takes_user=True,
    ),
    # --- Placement ---
    # Explains an artifact's placement.
    "plan": Route("policy", {"name": _TEXT}, reads="name"),
    # Keeps a copy on a node.
    "pin": Route(
        "policy",
        {
            "name": _TEXT,
            "node": _WORD,  # the node; none: this one
            "pinned": Argument(bool, True),  # false removes the pin
        },
        reads="name",
    ),
    # Sends an artifact to every eligible node.
    "broadcast": Route("broadcast", {"name": _TEXT}, reads="name"),
    # Reports a broadcast's progress.
    "delivery": Route("broadcast", {"name": _TEXT}, reads="name"),
    # Reports the age of each kind's newest data.
    "age": Route(
        "policy",
        {
            "glob": _GLOB,  # a prefix filter
        },
        reads="glob",
    ),
    # Suggests moves and corrections.
    "recommend": Route("policy", {}),
    # --- Transfers ---
    # Starts pending transfers, or copies artifacts to a node.
    "sync": Route(
        "sync",
        {
            "glob": _GLOB,
            "to": _WORD,  # the node to copy to
            "priority": _WORD,  # `low`, `normal`, `high` or `critical`; none: unchanged
            "timeout_seconds": _SECONDS,  # the longest wait; 0: no limit
        },
        reads="glob",
    ),
    # Exports a file for another node's rsync.
    "lend": Route(
        "transport",
        {
            "digest": _TEXT,  # 64 hexadecimal digits
            "to": _TEXT,  # the requesting node, for the log
            "priority": Argument(str, "normal"),  # the share of bandwidth to reserve
        },
    ),
    # Sets or shows bandwidth limits.
    "limit": Route(
        "transport",
        {
            "node": _WORD,  # limit traffic to this node; none: all traffic
            "rate": _WORD,  # such as `50`, `400 Mbit/s`, `none` or `default`; omit it to only show the limits
        },
    ),
    # Turns the connection into a mirror stream to another node. Send nothing before the response.
    "tunnel": Route(
        "transport",
        {
            "node": _TEXT,  # the remote node; an error closes the connection
        },
        takes_user=True,
    ),
    # Turns the connection into the internal channel of a bulk transfer. Send nothing before the response.
    "transfer": Route("transport", {}, takes_user=True),
    # Lists the backlog of `send_to`.
    "targets": Route("transport", {}),
    # --- Nodes ---
    # Describes this node.
    "status": Route(
        "status",
        {
            "cluster": _FLAG,  # include every member
        },
    ),
    # Lists the other nodes.
    "peers": Route("status", {}),
    # Lists the current alerts and their senders.
    "alerts": Route("alerts", {}),
    # Sends a test alert.
    "alert_test": Route("alerts", {}, owners_only=True),
    # Lists recent events.
    "events": Route(
        "status",
        {
            "follow": _FLAG,  # keep streaming new events
        },
    ),
    # Creates a dashboard URL with the caller's rights.
    "page": Route(
        "dashboard",
        {
            "close": _FLAG,  # revoke the URLs instead
        },
        takes_user=True,
    ),
    # Creates a join token.
    "token": Route(
        "tokens",
        {
            "ttl_seconds": _DURATION,  # the token's lifetime
            "uses": Argument(int, 1, 1_000_000),  # the number of nodes that may join
            "ephemeral": _FLAG,  # the nodes are ephemeral
            "guest": _FLAG,  # the nodes are guests
            "read": Argument(list, None),  # globs that a guest may read
            "write": Argument(list, None),  # globs that a guest may write
            "quota_bytes": Argument(int, None, SIZE_MAX),  # what the token's guests may store together; 2 TB by default
            "role": Argument(str, None),  # the role of nodes that the hosts file does not list
            "tunnel_port": Argument(int, 0, 65_535),  # the `port` of the SSH tunnels through which the nodes join
        },
        owners_only=True,
    ),
    # Creates a token for one persistent node, valid for an hour.
    "invite": Route("tokens", {}, owners_only=True),
    # Opens an SSH tunnel through which a machine reaches the cluster, and maintains it until it is closed.
    "open_ssh_tunnel": Route(
        "tokens",
        {
            "host": _TEXT,  # the tunnel's name
            "ssh_arguments": Argument(list),  # the options and the destination for `ssh`
            "port": Argument(int, 0, 65_535),  # this node's port on the machine; 0: the same as for other machines
            "path": _WORD,  # `PATH` for `ssh`
            "auth_socket": _WORD,  # `SSH_AUTH_SOCK` for `ssh`
        },
        owners_only=True,
    ),
    # Closes an SSH tunnel, and lists the others.
    "close_ssh_tunnel": Route(
        "tokens",
        {
            "host": _TEXT,  # the tunnel's name
        },
        owners_only=True,
    ),
    # Lists the tokens of all issuers.
    "tokens": Route("tokens", {}, owners_only=True),
    # Changes a guest token's quota.
    "update_token": Route(
        "tokens",
        {
            "token": _TEXT,  # the beginning of its id
            "quota_bytes": Argument(int, ..., SIZE_MAX),  # the new quota
        },
        owners_only=True,
    ),
    # Revokes a token.
    "revoke_token": Route(
        "tokens",
        {
            "token": _TEXT,  # the beginning of its id
        },
        owners_only=True,
    ),
    # Returns this node's hosts file and a published version.
    "config": Route(
        "config",
        {
            "version": _WORD,  # a number or the beginning of an id; the current version by default
        },
    ),
    # Lists the published versions.
    "config_history": Route("config", {}),
    # Counts the existing files that a hosts file would delete or strand.
    "config_effects": Route(
        "config",
        {
            "packed": _TEXT,  # as for `config_apply`
        },
        reads=ANY_NAME,
    ),
    # Validates, signs and publishes a hosts file.
    "config_apply": Route(
        "config",
        {
            "packed": _TEXT,  # the file, compressed with zlib, in base64
            "base": _WORD,  # fail with `conflict` unless this node's file still has this `base`
            "note": _WORD,  # the reason, for the history
            "timeout_seconds": _SECONDS,  # how long to wait for the live nodes; here 0 does not wait
        },
        owners_only=True,
    ),
    # Revokes a node's certificates.
    "revoke": Route("node", {"node": _TEXT}, owners_only=True),
    # Renews this node's certificate.
    "renew": Route("node", {}),
    # Removes a node permanently.
    "remove": Route(
        "node",
        {
            "node": _TEXT,
            "keep_token": _FLAG,  # the token that it joined with stays usable
        },
        owners_only=True,
        reads=ANY_NAME,
    ),
}
COMMANDS = {command: route.arguments for command, route in ROUTES.items()}
OWNERS_ONLY = frozenset(command for command, route in ROUTES.items() if route.owners_only)
