"""Whether things are safe: `wait` for one artifact, `risk` and `safe` for the machine."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from fnmatch import fnmatchcase

from spore.connection import Connection, Limit, Location, ask, call
from spore.errors import NotFound, OldAgent, SporeError
from spore.getting import name_of
from spore.responses import why_code
from spore.values import Artifact, JsonObject, Progress, Risk, Safety, Saved, Told, Unprotected, made

EVERYTHING = "*"
NOT_LOOKED = f"the root was not looked at completely; ask again in a while, or say ignore={EVERYTHING!r}"
CANNOT_LOOK = f"the agent is too old to look for files that it has not taken; upgrade it, or say ignore={EVERYTHING!r}"


def wait(
    name: str | Artifact | Saved,
    copies: int = 0,
    *,
    domains: int = 0,
    outside: bool = False,
    timeout: float | None = None,
    progress: Told | None = None,
    directory: Location | None = None,
) -> int:
    """Return once so many other stores hold an artifact (0: as policy says), with how many do. Raises TimedOut.

    With `outside` it must be verified in every bucket that takes it; other stores then count only with `copies`.
    """
    limit, asked = Limit(timeout), name_of(name)

    def work(agent: Connection) -> int:
        if not outside:
            return waited(agent, asked, copies, domains, limit, progress)
        if copies or domains:
            waited(agent, asked, copies, domains, limit, progress)
        agent.ask("outside", name=asked, timeout_seconds=limit.left())
        return int(agent.ask("progress", name=asked)["copies"])

    return call(directory, work, limit)


def waited(agent: Connection, name: str, copies: int, domains: int, limit: Limit, progress: Told | None) -> int:
    with telling(agent, name, progress):
        return int(agent.ask("wait", name=name, copies=copies, domains=domains, timeout_seconds=limit.left())["copies"])


@contextmanager
def telling(agent: Connection, name: str, progress: Told | None) -> Iterator[None]:
    """While the agent is silent, say how far the pushes of an artifact are, as another connection hears it."""

    def tell() -> None:
        facts = None
        with suppress(SporeError), closing(Connection(agent.folder)) as other:  # the call itself hears what is wrong
            facts = _pushes(other, name)
        if progress and facts:
            progress(made(Progress, facts, doing="waiting"))

    before = agent.idle
    agent.idle = tell if progress else before
    try:
        yield
    finally:
        agent.idle = before


def _pushes(agent: Connection, name: str) -> JsonObject:
    try:
        facts: JsonObject = agent.ask("progress", name=name)
    except NotFound:  # its kind has a name space for each node
        facts = agent.ask("progress", name=name.replace("/", f"/{agent.ask('status')['node']}/", 1))
    return facts


def risk(*, cluster: bool = False, directory: Location | None = None) -> list[Risk]:
    """What would be lost if this node died now; with `cluster`, all that has too few copies anywhere."""
    return [made(Risk, row) for row in ask(directory, "risk", cluster=cluster)]


def safe(
    deadline: float = 60.0,
    *,
    ignore: str | Sequence[str] = (),
    outside: bool = False,
    together_with: str | Sequence[str] = (),
    local: bool = False,
    directory: Location | None = None,
) -> Safety:
    """Whether this machine may end now. Ingests what was written, replicates it and has other nodes confirm their
    copies, for `deadline` seconds at most.

    `ignore`: patterns of unprotected files that may be lost, as `logs/*`. With `outside`, all that buckets take must be
    verified there, too. `together_with`: patterns of nodes that end with this one, as `gpu-*`; their copies do not
    count, and their data is checked too unless `local`.
    """
    limit, patterns = Limit(deadline), _listed(ignore)
    given = {"outside": outside, "ignore": patterns, "ending": _listed(together_with), "local": local}
    arguments = {name: value for name, value in given.items() if value}
    facts = call(directory, lambda agent: _verdict(agent, limit, arguments), limit)
    rows = {row["name"]: row for row in (*facts["lost"], *(facts["outside"]["missing"] if outside else ()))}
    lost = tuple(made(Risk, row) for row in rows.values())
    left = tuple(made(Unprotected, group) for group in facts["unprotected"])
    reasons = [f"{each.name}: {each.why}" for each in lost[:1]] + [f"{each.example}: {each.why}" for each in left[:1]]
    if facts["safe"]:
        why = code = ""
    elif reasons:
        why, code = "; ".join(reasons), lost[0].why_code if lost else left[0].why_code
    else:
        why, code = facts.get("why", NOT_LOOKED), why_code(facts) or "timeout"
    return made(Safety, facts, why=why, why_code=code, lost=lost, unprotected=left)


def _listed(patterns: str | Sequence[str]) -> list[str]:
    return [patterns] if isinstance(patterns, str) else list(patterns)


def _verdict(agent: Connection, limit: Limit, arguments: JsonObject) -> JsonObject:
    try:
        facts: JsonObject = agent.ask("safe", deadline_seconds=limit.left(), **arguments)
    except OldAgent:
        if "ending" in arguments or "local" in arguments:
            raise
        return _verdict_of_older_agent(agent, limit, arguments.get("outside"), tuple(arguments.get("ignore", ())))
    return facts


def _verdict_of_older_agent(
    agent: Connection, limit: Limit, outside: bool | None, ignore: tuple[str, ...]
) -> JsonObject:
    """Older releases leave `ignore` to their caller, and the first one has no `safe` at all."""
    try:
        facts: JsonObject = agent.ask("safe", deadline_seconds=limit.left(), outside=outside)
    except OldAgent:
        if outside:
            raise
        agent.ask("flush", deadline_seconds=limit.left())
        facts = {"lost": agent.ask("risk"), "unprotected": [], "complete": False, "why": CANNOT_LOOK}
        facts["why_code"] = OldAgent.code
    left = [group for group in facts["unprotected"] if not _is_ignored(group, ignore)]
    missing = outside and facts["outside"]["missing"]
    is_safe = not (facts["lost"] or left or missing) and (facts["complete"] or EVERYTHING in ignore)
    return {**facts, "safe": is_safe, "unprotected": left}


def _is_ignored(group: JsonObject, patterns: tuple[str, ...]) -> bool:
    """Whether a pattern covers all files of a group, of which one is named."""
    named = group["example"] if group["files"] == 1 else f"{group['folder']}/\0".lstrip("/")
    return any(fnmatchcase(named, pattern) for pattern in patterns)
