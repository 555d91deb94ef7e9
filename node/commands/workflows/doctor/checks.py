"""Turns an `Examination` into findings. There is no I/O here.

The agent judges the cluster's health. These checks add advice on the set-up, and the faults that it cannot see.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Literal

from node.base.render.problems import remedy_of
from node.base.render.text import counted, in_bytes, in_time, listed
from node.commands.workflows.doctor.examination import Examination, Probe
from node.config.tunnel_routes import is_private
from node.peers.pki.certificates import renewal_due
from protocol import shell
from protocol.clock import FUTURE_MS_MAX
from protocol.errors import Code
from protocol.fleet import BANDWIDTH_VARIABLE, OTHER_BANDWIDTH, PROVIDER_BANDWIDTH

Level = Literal["ok", "warning", "problem"]
CLOCK_WARNING_SECONDS = 2.0  # any time service does better
CLOCK_PROBLEM_SECONDS = FUTURE_MS_MAX / 1000  # beyond this, the nodes' logical clocks no longer follow each other
EXAMPLE_BYTES = 10 << 30  # a typical checkpoint, to illustrate a rate limit


@dataclass(frozen=True, slots=True)
class Finding:
    level: Level
    message: str
    remedy: str = ""


def _agent(found: Examination) -> Iterator[Finding]:
    code = found.no_agent.code if found.no_agent else None
    if code is Code.NO_AGENT:
        yield Finding("problem", "the agent is not running, so some checks were skipped", "run `spore start`")
    elif code is Code.AGENT_BUSY:
        yield Finding("problem", str(found.no_agent), "see `spore logs`; if it hangs, run `spore restart --now`")
    elif code:
        yield Finding("problem", str(found.no_agent), "then run `spore doctor` again")
    else:
        yield Finding("ok", f"{found.status['node']} has been up for {in_time(found.status['uptime_seconds'])}")
    if found.starts_at_boot is False and not found.status.get("ephemeral"):
        yield Finding("warning", "the agent does not start after a reboot", "run `spore service install`")
    if warning := found.status.get("notices", {}).get("shutdown_warning"):
        message, _, remedy = warning.partition("; ")
        yield Finding("warning", message, remedy)


def _config(found: Examination) -> Iterator[Finding]:
    file, status = found.hosts_file, found.status
    findings = [
        Finding("problem", f"line {p.line} of {file.filename}: {p.message}", p.suggestion or "correct it")
        for p in file.errors
    ]
    if found.cannot_start and not file.errors and found.cannot_start.code is not Code.CERTIFICATE_INVALID:
        findings.append(
            Finding("problem", f"the agent cannot be started: {found.cannot_start}", "then run `spore doctor` again")
        )
    findings += [
        Finding("warning", problem.message, problem.suggestion or "see `spore check`") for problem in file.warnings
    ]
    do_all_agree = bool(status) and not status["config"]["differing"]
    yield from findings or [Finding("ok", "the hosts file is valid" + ", and all running nodes agree" * do_all_agree)]


def _certificates(found: Examination) -> Iterator[Finding]:
    if found.cannot_start and found.cannot_start.code is Code.CERTIFICATE_INVALID:
        yield Finding("problem", str(found.cannot_start), "`spore start` renews an issuer, or says how to rejoin")
    if found.identity is None:
        return
    facts = found.identity.facts
    left = in_time(facts.not_after - found.now)
    if found.now < facts.not_before:
        yield Finding("problem", "this node's certificate is not valid yet", "set this machine's clock")
    elif renewal_due(facts, found.now):
        remedy = "run `spore renew`, which needs a reachable issuer"
        yield Finding("warning", f"this node's certificate is overdue for renewal, and expires in {left}", remedy)
    else:
        yield Finding("ok", f"this node's certificate is valid for {left}")
    message, _, remedy = found.status.get("issuers", "").partition(". ")
    if message and all(problem.message != message for problem in found.hosts_file.warnings):
        yield Finding("warning", message, remedy or "see `spore issuer --help`")


def _ports(found: Examination) -> Iterator[Finding]:
    if found.taken_port:
        remedy = "stop that program, or give this node another port in its `address`"
        yield Finding("problem", f"another program uses the agent's port {found.taken_port}", remedy)
    down = {problem["node"] for problem in found.problems if problem["code"] == "node_down"}
    yield from (_unreachable(found, probe) for probe in found.probes if probe.failure and probe.node not in down)
    reached = {probe.node: probe.address for probe in found.probes if not probe.failure}
    own_address = reached.pop(found.status.get("node", ""), "")
    if reached:
        yield Finding("ok", f"connected to {listed(reached)}")
    tunnels = found.status.get("ssh_tunnels", ())
    for tunnel in tunnels:
        message = f"the SSH tunnel to {tunnel['host']} has been {tunnel['state']} for {in_time(tunnel['seconds'])}"
        invite = shell.command("spore", "invite", "--close", tunnel["host"])
        remedy = f"the agent keeps trying; if the machine is gone, run `{invite}`"
        yield Finding("warning", f"{message}: {tunnel['why']}", remedy) if tunnel["why"] else Finding("ok", message)
    if own_address and not tunnels:
        yield _own_port(found, own_address)


def _own_port(found: Examination, address: str) -> Finding:
    """Report on this node's port. A connection from this machine passes neither a NAT router nor a firewall."""
    if is_private(address):
        message = f"{address} is a private address, which machines outside this network cannot dial"
    else:
        message = f"{address} answers on this machine, but a firewall may block other machines"
    if any(peer["state"] == "alive" for peer in found.peers):
        return Finding("ok", message)
    return Finding("warning", message, "connect a machine that cannot dial it with `spore invite --ssh HOST`")


def _unreachable(found: Examination, probe: Probe) -> Finding:
    message = f"{probe.node} cannot be reached at {probe.address}: {probe.failure}"
    if found.tunnel and probe.address.startswith("127."):
        return Finding("warning", message, f"`spore status` on {found.tunnel.issuer} shows the SSH tunnel's state")
    check = f"open TCP port {probe.address.rpartition(':')[2]} in its firewall, or correct its address"
    if probe.node == found.status.get("node"):  # many NAT routers do not forward a machine's connections to itself
        return Finding("warning", message, f"run `spore doctor` on another node; if that fails too, {check}")
    if any(peer["node"] == probe.node and peer["state"] == "alive" for peer in found.peers):
        return Finding("warning", f"{message}; it is up and dials out", check)
    return Finding("warning", message, f"start its agent, or {check}")


def _clocks(found: Examination) -> Iterator[Finding]:
    """Compare the clocks directly, because a stopped agent does not list a wrong one as a problem."""
    own = found.identity.node if found.identity else ""
    offsets = {
        p.node: p.clock_ahead_seconds for p in found.probes if p.clock_ahead_seconds is not None and p.node != own
    }
    wrong = {node: seconds for node, seconds in offsets.items() if abs(seconds) > CLOCK_WARNING_SECONDS}
    if not wrong:
        if offsets:
            yield Finding("ok", f"this clock agrees with {listed(offsets)}")
        return
    worst = max(wrong.values(), key=abs)
    message = (
        f"the clock of {listed(wrong)} is up to {in_time(abs(worst))} {'ahead of' if worst > 0 else 'behind'} this one"
    )
    where = "there" if len(wrong) < len(offsets) else "on this machine" if len(wrong) > 1 else "on both machines"
    level: Level = "problem" if abs(worst) >= CLOCK_PROBLEM_SECONDS else "warning"
    yield Finding(level, message, f"turn on a time service {where}, such as with `timedatectl set-ntp true`")


def _disks(found: Examination) -> Iterator[Finding]:
    status = found.status
    disk, holds = status["disk"], not status["excluded"]
    unit = " by its inodes" if disk["by_inodes"] else ""
    usage = f"the disk is {disk['used_percent']:g}% full{unit}, and the cap for replicas is {disk['cap_percent']:g}%"
    yield Finding("ok", usage if holds else "this node stores no replicas for others")
    if advice := disk.get("advice"):
        cause, _, remedy = advice.partition("; ")
        yield Finding("warning", f"space is short: {cause}", remedy)
    if note := status["only_copy"]:
        yield Finding("ok", note)


def _rate_limits(found: Examination) -> Iterator[Finding]:
    own, node = found.limits[0], found.status["node"]
    if (rate := own["bytes_per_second"]) is None:
        yield Finding("ok", "uploads are not limited")
    else:
        message = f"uploads are limited to {rate / 1e6:g} MB/s"
        takes = f"; one copy of {in_bytes(EXAMPLE_BYTES)} takes {in_time(EXAMPLE_BYTES / max(1, rate))}"
        if own["by"] == "hosts file" and _has_default_limit(found):
            remedy = (
                f"if the uplink is faster, set bandwidth_limit in the configuration, or {BANDWIDTH_VARIABLE} on {node}"
            )
            yield Finding("warning", f"{message} by default{takes}", remedy)
        else:
            yield Finding("ok", message + takes)
    if temporary := [row["egress"] for row in found.limits if row["by"] == "spore limit"]:
        message = f"`spore limit` overrides the configured limit ({', '.join(temporary)}) until the agent stops"
        yield Finding("warning", message, "`spore limit [NODE] default` ends that")


def _has_default_limit(found: Examination) -> bool:
    """Whether the limit is the guess for an unknown uplink, and not a setting or a provider's known rate."""
    if found.fleet is None or found.limits[0]["bytes_per_second"] != OTHER_BANDWIDTH.bytes_per_second:
        return False
    host = found.fleet.host(found.status["node"])
    return not (host.bandwidth_limit or found.fleet.routing.bandwidth_limit or host.provider in PROVIDER_BANDWIDTH)


def _databases(found: Examination) -> Iterator[Finding]:
    for name, advice in found.status["lag_advice"].items():
        yield Finding("warning", f"{name} has a lag of {in_time(found.status['lag_seconds'][name])}", advice)


def _delivery(found: Examination) -> Iterator[Finding]:
    if notice := found.status["role_notice"]:
        message, _, remedy = notice.partition(": ")
        yield Finding("warning", message, remedy)
    delivery = found.status["delivery"]
    if not delivery["wanted"]:
        return
    if count := delivery["undelivered"]:
        yield Finding("warning", f"missing or behind: {counted(count, 'wanted file')}", "see `spore status`")
    elif delivery["partial"]:
        checked = counted(delivery["wanted"], "wanted file")
        yield Finding("ok", f"the delivery check has covered {checked} so far, and none is overdue; it continues")
    else:
        yield Finding("ok", f"this node wants {counted(delivery['wanted'], 'file')}, and none is overdue")


def _versions(found: Examination) -> Iterator[Finding]:
    running = found.status["release"]
    if running != found.installed_release:
        message = f"the agent runs {running}, but this command is {found.installed_release}"
        yield Finding("warning", message, "if you have upgraded, run `spore restart`")
    # The hash of a bundle is ignored. A peer's release is unknown until it has had a session with this node.
    known = {p["node"]: p["release"] for p in found.peers if p["state"] == "alive" and p["release"]}
    if others := {
        node: release for node, release in known.items() if release.partition("-")[0] != running.partition("-")[0]
    }:
        releases = listed(f"{node} ({release})" for node, release in others.items())
        remedy = "upgrade the older nodes one at a time"
        yield Finding("warning", f"this node runs {running}, unlike {releases}", remedy)
    elif running == found.installed_release:
        yield Finding("ok", f"this node{' and its connected peers run' if known else ' runs'} {running}")


CHECKS: dict[str, Callable[[Examination], Iterator[Finding]]] = {
    "agent": _agent,
    "config": _config,
    "certificates": _certificates,
    "ports": _ports,
    "clocks": _clocks,
}
STATUS_CHECKS: dict[str, Callable[[Examination], Iterator[Finding]]] = {  # these need an agent that answers
    "disks": _disks,
    "rate_limits": _rate_limits,
    "databases": _databases,
    "delivery": _delivery,
    "versions": _versions,
}
_CODES = {  # the check under which each code is shown; the others are under `data`
    "agent": ("task_stopped", "notices_unreadable"),
    "config": ("config_differs", "config_not_applied"),
    "certificates": ("rejected", "certificate_expiring"),
    "ports": ("node_down", "link_broken"),
    "clocks": ("clock_differs",),
    "disks": ("disk_failing", "root_changed", "holder_full", "too_few_holders", "drained"),
    "runs": ("run_not_durable", "run_not_saving", "run_went_backwards", "run_unseeded", "saves_do_not_fit"),
    "databases": ("database_lagging",),
    "delivery": ("not_delivered", "extra_file"),
}


def diagnose(found: Examination) -> list[tuple[str, Finding]]:
    """Return the agent's problems and then the findings of all checks, each with the name of its check."""
    findings = []
    failures = {probe.node: probe for probe in found.probes if probe.failure}
    for problem in found.problems:
        name = next((name for name, codes in _CODES.items() if problem["code"] in codes), "data")
        level: Level = "problem" if problem["severity"] == "error" else "warning"
        remedy = remedy_of(problem)
        if problem["code"] == "node_down" and (probe := failures.get(problem["node"])):
            remedy += f"; if it is running, check its address and firewall ({probe.address}: {probe.failure})"
        findings.append((name, Finding(level, f"{problem['message']} [{problem['code']}]", remedy)))
    failed = {name for name, finding in findings if finding.level == "problem"}
    checks = CHECKS | STATUS_CHECKS if found.status else CHECKS
    for name, check in checks.items():
        findings += [(name, finding) for finding in check(found) if finding.level != "ok" or name not in failed]
    return findings
