"""A fake agent for tests of the local socket: artifacts in a dictionary, and switches that inject failures."""

import asyncio
import fnmatch
from collections.abc import AsyncIterator, Callable
from typing import Any, NamedTuple

from node.agent.api.service import ROUTES
from node.base.ipc.errors import EXIT_USAGE, ApiError
from node.base.ipc.interface import JsonObject, PutRequest
from protocol.chunks import digest_of
from protocol.errors import Code, Reason
from storage.archive.layout import read_listing

NODE = "node-a"
BLOCK_BYTES = 100_000  # the block size of a `get`; differs from every buffer size on purpose
QUIET_STATUS: JsonObject = {  # the fields of a status that have nothing to report
    **dict.fromkeys(("only_copy", "role_notice", "issuers", "ephemeral_by", "shut_out"), ""),
    **{key: [] for key in ("problems", "external", "ssh_tunnels", "transfers", "breakers", "not_applied")},
    **{key: {} for key in ("databases", "lag_seconds", "lag_advice", "unreadable", "transports")},
    "well": True,
    "draining": False,
    "release": "0.9.0",
    "notices": {"coming": []},
    "store": {"mates": []},
    "repair": {"waiting": 0},
    "wal": {"waits_seconds": 0},
    "config": {"differing": []},
    "unprotected": {"files": 0, "bytes": 0, "complete": True},
    "delivery": {"wanted": 0, "partial": False, "undelivered": 0, "without_space": 0, "files": []},
}
DISK: JsonObject = {
    **dict.fromkeys(("held_bytes", "own_bytes", "other_bytes", "plain_bytes", "trash_bytes", "excess_bytes"), 0),
    "used_percent": 41.0,
    "by_inodes": False,
    "cap_percent": 70.0,
    "only_copy_cap_percent": 90.0,
    "accepting": True,
    "max_bytes": None,
    "trouble": "",
}


class WaitRequest(NamedTuple):
    name: str
    copies: int
    domains: int
    timeout_seconds: float


class FakeApi:
    """Implements `node.base.ipc.interface.AgentApi`. Kinds are `model` and, per node, `game`."""

    routes = ROUTES

    def __init__(self) -> None:
        self.held: dict[str, bytes] = {}
        self.modes: dict[str, int] = {}
        self.copies: dict[str, int] = {}
        self.folders: set[str] = set()  # the names in `held` that are directories
        self.set_apart: dict[str, str] = {}  # the original name of each conflict copy
        self.puts: list[PutRequest] = []
        self.calls: list[tuple[str, Any]] = []
        self.cancelled: list[str] = []
        self.gate = asyncio.Event()  # while it is clear, puts and waits stay in flight
        self.gate.set()
        self.in_flight = self.in_flight_max = 0
        self.reads: int | None = None  # blocks of a large put that are read before waiting at the gate
        self.get_breaks_after: int | None = None  # bytes of a `get` after which the file changes
        self.wrong_bytes = False
        self.warning = ""  # of every read barrier
        self.drained = True  # whether a drain succeeds
        self.delivered = 0  # calls of `delivery`; the second one reports completion
        self.fault: Exception | None = None  # raised by the next request
        self.unprotected_groups: list[JsonObject] = []
        self.looked_at_all = True
        self.verify_rows: list[JsonObject] = [
            {"done": 1, "total": 2, "bytes": 10, "bytes_total": 20},
            {"result": True, "checked": 2, "bytes": 20, "damaged": []},
        ]

    def route(self, command: str) -> Callable[..., Any]:
        return getattr(self, command)

    async def refresh(self, pattern: str) -> str:
        return self.warning

    def record_name(self, name: str) -> str:
        return name.rstrip("/") if name.rstrip("/") in self.folders else name

    def _enter(self, command: str, argument: Any = None) -> None:
        self.calls.append((command, argument))
        if self.fault is not None:
            fault, self.fault = self.fault, None
            raise fault

    async def resolve(self, text: str, path: str, exists: bool) -> JsonObject:
        """Know exact names only."""
        name = text if text.rstrip("/") in self.held else ""
        return {"name": name, "match": name and "name", "stream": False, "names": [], "message": ""}

    def _named(self, name: str) -> bytes:
        if name not in self.held:
            raise ApiError(f"there is no artifact {name}; `spore ls` shows what there is", code=Code.NOT_FOUND)
        return self.held[name]

    async def sync(self, glob: str | None, to: str, priority: str, timeout_seconds: float) -> AsyncIterator[JsonObject]:
        self._enter("sync", (glob, to, priority, timeout_seconds))
        yield {"done": 0, "total": 2, "bytes": 0, "bytes_total": 20, "why": "model/a: waiting for its turn"}
        left = [{"name": "model/b", "size": 10, "why": "node-b: node-b is excluded from sync"}] if to else []
        sums = {"moved": 1, "moved_bytes": 10, "there": 1 - len(left), "there_bytes": 10 - 10 * len(left)}
        yield {"result": True, **sums, "left": left, "left_count": len(left)}

    async def lend(self, digest: str, to: str, priority: str) -> AsyncIterator[JsonObject]:
        self._enter("lend", (digest, to, priority))
        yield {"path": f"/srv/{digest}", "size": 1, "bytes_per_second": None}

    async def limit(self, node: str, rate: str) -> list[JsonObject]:
        self._enter("limit", (node, rate))
        return [{"egress": f"to {node}" if node else f"all of {NODE}", "bytes_per_second": None, "by": "spore limit"}]

    async def _wait_at_gate(self, what: str) -> None:
        self.in_flight += 1
        self.in_flight_max = max(self.in_flight_max, self.in_flight)
        try:
            await self.gate.wait()
        except asyncio.CancelledError:
            self.cancelled.append(what)
            raise
        finally:
            self.in_flight -= 1

    async def put(self, request: PutRequest, content: bytes | AsyncIterator[bytes]) -> JsonObject:
        self.puts.append(request)
        self._enter("put", request)
        if request.kind not in ("model", "game"):
            raise ApiError(
                f"there is no kind {request.kind!r}; use one of game, model", EXIT_USAGE, code=Code.UNKNOWN_KIND
            )
        if isinstance(content, bytes):
            await self._wait_at_gate(request.name)
            whole = content
        else:
            whole = await self._gather(request, content)
        name = f"game/{NODE}/{request.name}" if request.kind == "game" else f"model/{request.name}"
        self.held[name], self.modes[name] = whole, request.mode
        self.copies[name] = 1 + request.wait_copies
        self.folders |= {name} if request.folder else set()
        digest, _ = digest_of(whole)
        return {
            "name": name,
            "digest": digest.hex(),
            "size": len(whole),
            "kind": request.kind,
            "copies": self.copies[name],
        }

    async def descriptors(self) -> JsonObject:
        return {"usable": True}

    async def _gather(self, request: PutRequest, content: AsyncIterator[bytes]) -> bytes:
        blocks = []
        async for block in content:
            blocks.append(block)
            if self.reads is not None and len(blocks) >= self.reads:
                await self._wait_at_gate(request.name)
        return b"".join(blocks)

    async def get(self, name: str, version: str, newest: bool, **_: object) -> tuple[JsonObject, AsyncIterator[bytes]]:
        self._enter("get", (name, version))
        name = next(each for each in self.held if fnmatch.fnmatch(each, name)) if newest else name
        content = self._named(name)
        digest, plain = digest_of(content)
        facts = {
            "name": name,
            "digest": digest.hex(),
            "blake3": plain.hex(),
            "size": len(content),
            "mode": self.modes[name],
            "folder": name in self.folders,
        }
        return facts, self._blocks(content)

    async def _blocks(self, content: bytes) -> AsyncIterator[bytes]:
        if self.wrong_bytes:
            content = bytes(len(content))
        for start in range(0, len(content), BLOCK_BYTES):
            if self.get_breaks_after is not None and start >= self.get_breaks_after:
                raise ApiError("the file changed while it was read; it is being checked, try once more")
            yield content[start : start + BLOCK_BYTES]
            await self.gate.wait()

    async def ls(self, glob: str | None) -> AsyncIterator[JsonObject]:
        self._enter("ls", glob)
        for name, content in sorted(self.held.items()):
            if glob is None or fnmatch.fnmatch(name, glob):
                yield {
                    "name": name,
                    "kind": name.partition("/")[0],
                    "digest": digest_of(content)[0].hex(),
                    "size": len(content),
                    "origin": NODE,
                    "state": "live",
                    "copies": self.copies[name],
                    "set_apart_from": self.set_apart.get(name, ""),
                    "folder": name in self.folders,
                }

    async def browse(self, glob: str | None, after: str, limit: int) -> list[JsonObject]:
        self._enter("browse", (glob, after, limit))
        return [{"name": name} for name in sorted(self.held) if name > after][:limit]

    async def page(self, close: bool, user: int) -> JsonObject:
        self._enter("page", (close, user))
        return {"closed": 0} if close else {"url": "http://127.0.0.1:1/#token=0", "port": 1, "expires_at": 0.0}

    async def contents(self, name: str) -> AsyncIterator[JsonObject]:
        self._enter("contents", name)
        if name not in self.folders:
            raise ApiError(f"there is no artifact {name}", code=Code.NOT_FOUND)
        archive = self.held[name]
        for entry in read_listing(len(archive), lambda size, offset: archive[offset : offset + size]).entries:
            yield entry._asdict()

    async def versions(self, name: str) -> list[JsonObject]:
        self._enter("versions", name)
        digest, size = digest_of(self._named(name))[0].hex(), len(self.held[name])
        return [{"name": name, "digest": digest, "size": size, "origin": NODE, "modified_at": 5.0, "copies": 1}]

    async def where(self, name: str) -> JsonObject:
        self._enter("where", name)
        content = self._named(name)
        digest, plain = digest_of(content)
        holder = {
            "node": NODE,
            "store": "5e" * 16,
            "domain": "nebius/eu",
            "state": "alive",
            "verified_at": 1_700_000_000_000,
        }
        return {
            "name": name,
            "digest": digest.hex(),
            "blake3": plain.hex(),
            "size": len(content),
            "version": 1_700_000_000_000 << 16,
            "versions": 1,
            "origin": NODE,
            "copies": self.copies[name],
            "durable": self.copies[name] > 2,
            "logged": False,
            "holders": [holder],
            "set_apart": [],
        }

    async def here(self, name: str) -> JsonObject:
        self._enter("here", name)
        self._named(name)
        return {"name": name, "digest": "00", "size": 1, "path": f"/data/{name}", "set_aside": ""}

    async def rm(self, name: str, version: str) -> JsonObject:
        self._enter("rm", (name, version))
        self._named(name)
        del self.held[name]
        return {"name": name, "state": "deleted", "set_apart": []}

    async def rm_listed(self, artifacts: list[Any], inputs: bool) -> JsonObject:
        self._enter("rm_listed", artifacts)
        for name, _, _ in artifacts:
            del self.held[name]
        return {"removed": len(artifacts), "refused": []}

    async def matching(self, pattern: str, older_seconds: float | None) -> AsyncIterator[JsonObject]:
        self._enter("matching", (pattern, older_seconds))
        for name in fnmatch.filter(sorted(self.held), pattern):
            match = "name" if name == pattern else "glob"
            yield {"name": name, "digest": "00", "size": len(self.held[name]), "folder": False, "match": match}

    async def status(self, cluster: bool) -> JsonObject:
        self._enter("status", cluster)
        size = sum(map(len, self.held.values()))
        survival = {"lost_artifacts": len(self.held), "lost_bytes": size, "lost_kinds": [], "notice_seconds": 0}
        facts: JsonObject = {
            **QUIET_STATUS,
            "survival": survival | {"savable_artifacts": 0, "savable_bytes": 0},
            "node": NODE,
            "cluster": "fleet",
            "role": "worker",
            "ephemeral": False,
            "excluded": False,
            "uptime_seconds": 12.5,
            "artifacts": len(self.held),
            "bytes": size,
            "kinds": {"model": {"artifacts": len(self.held), "bytes": size}},
            "at_risk": {"artifacts": 1, "bytes": 10},
            "disk": DISK,
            "members": {"alive": 3, "suspect": 0, "down": 1},
            "healthy": True,
            "drain_why": "" if self.drained else "3 artifacts or more depend on this node",
        }
        if cluster:
            facts["cluster_members"] = await self.peers()
            counts = ("alive", "known", "stores", "hosts_files", "used_bytes", "capacity_bytes", "repair_waiting")
            facts["cluster_totals"] = {**dict.fromkeys(counts, 1), "at_risk_artifacts": 0, "at_risk_bytes": 0}
        return facts

    async def peers(self) -> list[JsonObject]:
        self._enter("peers")
        return [
            {
                "node": "node-b",
                "address": "10.0.0.2:7946",
                "state": "alive",
                "role": "training",
                "provider": "nebius",
                "domain": "nebius/eu",
                "rtt_ms": 0.41,
                "ephemeral": False,
                "accepting": True,
                "at_risk_bytes": 0,
                "unreachable": "",
                "authorities": "",
                "policy": "same",
                "release": "",
                "expected": True,
                "used_bytes": 0,
                "capacity_bytes": 0,
            }
        ]

    async def events(self, follow: bool) -> AsyncIterator[JsonObject]:
        self._enter("events", follow)
        for number in range(2):
            yield {
                "at": 1_790_000_000.0 + number,
                "level": "info",
                "event": "peer_up",
                "message": f"node-{number} is up",
            }
        if follow:
            await asyncio.Event().wait()

    async def missing(self, records: list[Any], left_ms: int) -> list[JsonObject]:
        self._enter("missing", (records, left_ms))
        return [{"standing": "missing", "why": ""} for _ in records]

    async def risk(self, cluster: bool) -> list[JsonObject]:
        self._enter("risk", cluster)
        return [
            {
                "name": name,
                "digest": digest_of(content)[0].hex(),
                "size": len(content),
                "copies": 0,
                "needed": 2,
                "why": Reason(Code.IN_PROGRESS, "being sent to node-b"),
                "kept": "copy",
            }
            for name, content in sorted(self.held.items())
        ]

    async def unprotected(self) -> JsonObject:
        self._enter("unprotected")
        size = sum(group["bytes"] for group in self.unprotected_groups)
        files = sum(group["files"] for group in self.unprotected_groups)
        return {"files": files, "bytes": size, "complete": self.looked_at_all, "groups": self.unprotected_groups}

    async def wait(self, name: str, copies: int, domains: int, timeout_seconds: float, give_up: bool) -> JsonObject:
        self._enter("wait", WaitRequest(name, copies, domains, timeout_seconds))
        content = self._named(name)
        await self._wait_at_gate(name)
        if self.copies[name] < copies:
            raise ApiError(f"{name} has {self.copies[name]} of {copies} copies in time", code=Code.TIMEOUT)
        digest = digest_of(content)[0].hex()
        return {"name": name, "digest": digest, "copies": self.copies[name], "durable": True}

    async def flush(self, deadline_seconds: float) -> JsonObject:
        self._enter("flush", deadline_seconds)
        await self._wait_at_gate("flush")
        return {"durable": not self.held, "at_risk": {"artifacts": len(self.held), "bytes": 10}, "why": ""}

    async def outside(self, name: str, timeout_seconds: float) -> JsonObject:
        self._enter("outside", name)
        return {"name": name, "digest": digest_of(self._named(name))[0].hex(), "outside": [f"s3://bucket/{name}"]}

    async def safe(
        self,
        deadline_seconds: float,
        outside: bool = False,
        ignore: list[Any] | None = None,
        ending: list[Any] | None = None,
        local: bool = False,
        brief: bool = False,
        elsewhere: list[Any] | None = None,
        destinations: bool = False,
        beside: list[Any] | None = None,
        near: str = "",
        user: int = 0,
    ) -> JsonObject:
        self._enter("safe", deadline_seconds)
        lost = [{"name": name, "size": 10, "why": "no peer has it"} for name in sorted(self.held)]
        checked = {"directories": ["/data"], "verified": [], "group": [], "two_nodes": False, "ephemeral_only": 0}
        return {"safe": not lost, "lost": lost, "unprotected": [], "complete": True, "seconds": 0.1, **checked}

    async def runs(self, name: str, user: int) -> list[JsonObject]:
        return []

    async def verify(self, rebuild: bool) -> AsyncIterator[JsonObject]:
        self._enter("verify", rebuild)
        for row in self.verify_rows:
            yield row

    async def token(self, ttl_seconds: float, uses: int, ephemeral: bool, **scope: object) -> JsonObject:
        self._enter("token", (ttl_seconds, uses, ephemeral))
        return {"token": "spore1-word", "expires_at": 1_700_000_000.0, "uses": uses, "ephemeral": ephemeral}

    async def revoke(self, node: str) -> JsonObject:
        self._enter("revoke", node)
        return {"node": node, "revoked_at": 1_700_000_000, "tokens_ended": []}

    async def renew(self) -> JsonObject:
        self._enter("renew")
        return {"node": NODE, "not_after": 1_700_000_000, "signing": "ab", "certificate": "ab", "authorities": []}

    async def remove(self, node: str, keep_token: bool = False) -> JsonObject:
        self._enter("remove", node)
        return {"node": node, "removed": True, "revoked_at": 1_700_000_000, "tokens_ended": [], "listed": True}

    async def drain(self, copies: int, deadline_seconds: float, undo: bool) -> JsonObject:
        self._enter("drain", (copies, deadline_seconds, undo))
        why = "" if self.drained else "3 artifacts or more depend on this node"
        return {"safe": self.drained, "draining": not undo, "at_risk": {"artifacts": 0, "bytes": 0}, "why": why}

    async def progress(self, name: str = "", copies: int = 0) -> JsonObject:
        self._enter("progress", name)
        if name:
            self._named(name)
        return {
            "name": name,
            "artifacts": 1,
            "copies": 0,
            "needed": 2,
            "why": Reason(Code.IN_PROGRESS, "being sent to node-b"),
            "bytes_done": 5,
            "bytes_total": 10,
            "transfers": [],
        }

    async def plan(self, name: str) -> JsonObject:
        self._enter("plan", name)
        self._named(name)
        place = {"node": NODE, "store": "00" * 16, "domain": "x", "role": "worker"}
        holder = {**place, "counts": True, "holds": True, "why": "it lasts"}
        return {
            "name": name, "kind": "model", "strategy": "hybrid", "copies": 1, "domains": 1, "enough": True,
            "holders": [holder], "others": [{"node": "node-b", "why": "it is down"}], "pinned": [],
        }  # fmt: skip

    async def broadcast(self, name: str) -> JsonObject:
        self._enter("broadcast", name)
        return self._delivery(name)

    async def delivery(self, name: str) -> JsonObject:
        self._enter("delivery", name)
        self.delivered += 1
        return self._delivery(name)

    def _delivery(self, name: str) -> JsonObject:
        self._named(name)
        done = self.delivered >= 2
        rest = {"state": "delivered", "seconds": 2.0} if done else {"state": "fetching", "seconds": None}
        return {
            "name": name, "digest": "00" * 32, "size": 100, "receivers": 2, "delivered": 1 + done, "done": done,
            "seconds": 2.0, "bound_seconds": 1.0, "limited_by": "the uplink of node-a, 50 MB/s",
            "last": "" if done else "node-c",
            "nodes": [
                {"node": "node-b", "state": "delivered", "bytes_done": 100, "seconds": 1.5, "why": ""},
                {"node": "node-c", "bytes_done": 100 if done else 50, "why": "", **rest},
                {"node": "node-d", "state": "skipped", "bytes_done": 0, "seconds": None, "why": "it is down"},
            ],
        }  # fmt: skip

    async def pin(self, name: str, node: str, pinned: bool) -> JsonObject:
        self._enter("pin", (name, node, pinned))
        return {"name": name, "node": node or NODE, "pinned": pinned, "was_pinned": False}

    async def age(self, glob: str | None) -> list[JsonObject]:
        self._enter("age", glob)
        facts = {"kind": "model", "name": "model/a", "version_at": 5.0, "age_seconds": 60.0, "copies": 1, "needed": 2}
        return [{"prefix": "model/", **facts, "stale": ["node-b"]}]

    async def targets(self) -> list[JsonObject]:
        self._enter("targets")
        return []

    async def recommend(self) -> list[JsonObject]:
        self._enter("recommend")
        return [{"action": "copy", "name": "model/a", "from": NODE, "to": "node-b", "why": "x", "by_itself": True}]

    async def expire(self, glob: str, older_seconds: float) -> JsonObject:
        self._enter("expire", (glob, older_seconds))
        names = [name for name in self.held if fnmatch.fnmatchcase(name, glob)]
        for name in names:
            del self.held[name]
        return {"removed": len(names), "refused": []}
