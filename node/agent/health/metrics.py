"""Renders the agent's metrics in the Prometheus text format.

docs/reference/metrics-and-events.md is generated from the tables below and their comments.
"""

import time
from typing import TYPE_CHECKING

from protocol.composites import count_artifacts
from protocol.replication.exposure import Exposure
from protocol.run_states import FAILED, INTERRUPTED, RUNNING, UNSAFE
from protocol.runs.health import Protection, RunHealth

if TYPE_CHECKING:
    from node.agent.delivery.monitor import DeliveryMonitor
    from node.agent.health.health import Health
    from node.base.ipc.json_types.nodes import PlayerRow
    from node.context.context import AgentContext

# Investigate if it exceeds a minute for any `name`. Run `spore risk`.
LAG = ("spore_replication_lag_seconds", "age of the oldest change to a live database or log that is not durable yet")
# Investigate if it exceeds a few minutes. At most 100 files are listed.
UNDELIVERED = ("spore_undelivered_seconds", "for how long a file that this node wants has been missing or behind")
# Investigate if it exists. `spore status` on any node shows the remedy.
PROBLEM = ("spore_problem", "1 for each entry in the cluster's list of problems; `about` is its node")
GAUGES = {
    # Investigate if it is 0. Run `spore status`.
    "spore_well": "1 if the cluster's list of problems has no error",
    # Investigate if it does not return to 0 within minutes of the last write. Run `spore risk`.
    "spore_at_risk_artifacts": "artifacts accepted here that are not durable elsewhere yet",
    # Investigate if it stays above 0 on an ephemeral node.
    "spore_lost_artifacts": "artifacts without a remote copy, which would be lost if this node died now",
    # Investigate if it exceeds `spore_savable_bytes` for more than a minute, so a notice could not save everything.
    "spore_lost_bytes": "bytes of those artifacts",
    # Investigate if it is below `spore_lost_bytes`.
    "spore_savable_bytes": "bytes of those artifacts that could be uploaded during a preemption notice",
    # Investigate if it is 1 although you have added a second node.
    "spore_only_copy": "1 if the cluster has no other holder and no bucket, so that this node's own data stays at risk",
    # Investigate if it grows for longer than one checkpoint's upload takes. The bandwidth is too low.
    "spore_at_risk_bytes": "bytes of the artifacts that are not durable elsewhere yet",
    # Investigate if it exceeds a few minutes. Run `spore risk`.
    "spore_at_risk_oldest_seconds": "how long the oldest of those artifacts has been at risk",
    # Investigate if it grows. `spore risk` names the directories.
    "spore_unprotected_files": "files in the root that are not protected, as of the last scan",
    # Investigate if it grows.
    "spore_unprotected_bytes": "bytes of those files",
    # Investigate if it is above 0. `spore status` names the paths and the remedy.
    "spore_unreadable_paths": "files and directories that have no copy because the agent cannot read them",
    # Investigate if it stays above 0. `spore status` names the files and the causes.
    "spore_undelivered_files": "files that this node wants, and that are missing or behind in its root",
    # Investigate if it is 1 and nobody plans to stop the node. Run `spore drain --undo`.
    "spore_draining": "1 while this node is drained: it accepts no replicas",
    # Investigate if it is below a quarter of the certificate's lifetime, so renewal is failing. At 0 all peers reject
    # the node.
    "spore_certificate_seconds": "seconds until this node's certificate expires",
    # Investigate if it is below `min_copies` + 1, so nothing new becomes durable.
    "spore_members_alive": "nodes that this one believes alive, itself included",
    # Investigate if it differs from the size of the cluster. Ephemeral nodes that left or lost nothing do not count.
    "spore_members_known": "nodes that should be up, this one included",
    # Investigate if it often exceeds `spore_members_known`, so rentals vanish without a final flush.
    "spore_members_expected": "those nodes, and the rentals that vanished with any data at risk",
    # Investigate if it is near `wal_bytes_max`, where puts start to wait.
    "spore_wal_bytes": "bytes of the write-ahead log on disk",
    # Investigate if it stays far above `spore_at_risk_artifacts`.
    "spore_wal_entries": "entries of the write-ahead log that are not released",
    # Investigate if it exceeds a few seconds: the log is full. Run `spore risk`.
    "spore_wal_waits_seconds": "for how long puts and files have been waiting for space in the write-ahead log",
    # Investigate if it is constant while files are written, so the disk is not responding.
    "spore_commit_groups": "group commits since the start",
    # Investigate if it grows no faster than `spore_commit_groups` under heavy load, so writes are not batched.
    "spore_commit_effects": "durable effects in those groups",
    # Investigate if an idle node sends more than a few kB per second. Two nodes may be exchanging all metadata
    # repeatedly.
    "spore_session_sent_bytes": "bytes of control messages sent since the start",
    # Investigate if it grows by hundreds per second for minutes, because each message costs CPU time on both nodes.
    "spore_session_sent_messages": "control messages sent since the start",
    # Investigate if an idle node receives more than a few kB per second.
    "spore_session_received_bytes": "bytes of control messages received since the start",
    # Investigate if it is near the cap.
    "spore_disk_used_bytes": "used bytes of the file system of the root",
    # Investigate if it changes, so a different file system is mounted.
    "spore_disk_capacity_bytes": "used and available bytes of the file system of the root",
    # Investigate if it is 0. If too few other nodes accept replicas, new artifacts stay at risk.
    "spore_accepting": "1 while the disk cap allows replicas",
    # Investigate if it grows at the bandwidth limit for hours.
    "spore_sent_payload_bytes": "payload bytes sent since the start, within the egress limits",
    # Investigate if it grows steadily, so two nodes cannot reach each other. The log names them.
    "spore_relayed_artifacts": "artifacts relayed since the start for nodes that cannot reach each other",
    # Investigate if it grows steadily. These bytes use this node's uplink.
    "spore_relayed_bytes": "bytes of those artifacts",
    # Investigate if it is above 0. Restart the agent and report the `fault` in its log.
    "spore_not_running": "permanent tasks of the agent that have ended",
    # Investigate if it resets repeatedly.
    "spore_uptime_seconds": "seconds since the agent started",
    # Investigate if it grows for days.
    "spore_resident_bytes": "memory of the agent's process that is in use",
    # Investigate if an idle node uses more than 1% of a core.
    "spore_cpu_seconds": "CPU time of the agent's process, user and system, since its start",
}
RUN_GAUGES = {  # labelled with `run`
    # Investigate if it is 0 although the run has not finished.
    "spore_run_running": "1 while the run's command runs",
    # Investigate if it stays 1. Run `spore runs NAME`.
    "spore_run_failed": "1 if the run's last attempt failed, ended unsafe or lost its machine",
    # Investigate if it does not rise.
    "spore_run_step": "step of the run's newest save",
    # Investigate if it stays below `spore_run_step`.
    "spore_run_durable_step": "step of the run's newest durable save",
    # Investigate if it exceeds the training time that you can afford to lose.
    "spore_run_durable_age_seconds": "age of the run's newest durable save",
    # Investigate if it is 1. `spore runs` says why.
    "spore_run_at_risk": "1 while the run's saves are not becoming durable",
    # Investigate if it is 1. The command may hang.
    "spore_run_stopped_saving": "1 while the run's next save is overdue",
    # Investigate if it is 1. Run `spore restore NAME --list`.
    "spore_run_went_backwards": "1 while the run is behind a protected earlier snapshot",
}
PLAYER_GAUGES = {  # labelled with `player`
    # Investigate if the sum falls. Run `spore peers`.
    "spore_player_alive": "1 while the player's agent runs",
    # Investigate if it stays 0 after a promotion.
    "spore_player_has_newest_model": "1 if the player holds the newest version of its models",
    # Investigate if it exceeds the length of several games.
    "spore_player_game_age_seconds": "age of the player's newest game that has arrived",
    # Investigate if it falls.
    "spore_player_games_per_minute": "the player's new files and snapshots per minute",
    # Investigate if it grows.
    "spore_player_unsent_bytes": "bytes that are not durable outside the player",
    # Investigate if it exists.
    "spore_player_unsent_age_seconds": "for how long the player's oldest overdue data has waited",
}


async def render(
    context: AgentContext, runs: list[RunHealth], exposure: Exposure, monitor: DeliveryMonitor, health: Health
) -> bytes:
    """Read the gauges. The first scrape imports the libraries, since most agents are never scraped."""
    from prometheus_client import CollectorRegistry, Gauge, generate_latest

    problems = await health.problems()
    registry, values = CollectorRegistry(), _read(context, exposure)
    values["spore_unreadable_paths"] = len(health.unreadable)
    values["spore_members_known"] = values["spore_members_alive"] + len(health.missing())
    values["spore_well"] = all(problem["severity"] != "error" for problem in problems)
    listed = Gauge(*PROBLEM, labelnames=["code", "about", "severity"], registry=registry)
    for problem in problems:
        listed.labels(problem["code"], problem["node"], problem["severity"]).set(1)
    delivery = monitor.facts()
    values["spore_undelivered_files"] = delivery["undelivered"]
    undelivered = Gauge(*UNDELIVERED, labelnames=["name", "state", "code"], registry=registry)
    for file in delivery["files"]:
        undelivered.labels(file["name"], file["state"], file["code"]).set(file["seconds"])
    for name, text in GAUGES.items():
        Gauge(name, text, registry=registry).set(values[name])
    lags = Gauge(*LAG, labelnames=["name"], registry=registry)
    for name, seconds in context.ingestor.live.lags().items():
        lags.labels(name).set(seconds)
    of_runs = {run.name: _of_run(run, context.now_ms()) for run in runs}
    of_players = {player["node"]: _of_player(player) for player in await health.player_rows()}
    for label, gauges, readings in (("run", RUN_GAUGES, of_runs), ("player", PLAYER_GAUGES, of_players)):
        for name, text in gauges.items():
            gauge = Gauge(name, text, labelnames=[label], registry=registry)
            for subject, reading in readings.items():
                if (value := reading[name]) is not None:
                    gauge.labels(subject).set(value)
    return generate_latest(registry)


def _read(context: AgentContext, exposure: Exposure) -> dict[str, float]:
    import psutil

    process = psutil.Process()
    members, backlog = context.core.members, context.core.backlog.own_open()
    usage = context.wal.usage()
    watcher = context.ingestor.watcher
    return {
        "spore_at_risk_artifacts": count_artifacts(pending.record for pending in backlog),
        "spore_lost_artifacts": exposure.lost_artifacts,
        "spore_lost_bytes": exposure.lost_bytes,
        "spore_savable_bytes": exposure.savable_bytes,
        "spore_only_copy": bool(context.core.ctx.only_copy),
        "spore_at_risk_bytes": sum(pending.record.size for pending in backlog),
        "spore_at_risk_oldest_seconds": max((context.now_ms() - pending.since_ms for pending in backlog), default=0)
        / 1000,
        "spore_unprotected_files": watcher.unprotected.files if watcher else 0,
        "spore_unprotected_bytes": watcher.unprotected.size_bytes if watcher else 0,
        "spore_draining": context.core.drain.active,
        "spore_certificate_seconds": context.contexts.identity.facts.not_after - time.time(),
        "spore_members_alive": 1 + len(members.alive),
        "spore_members_expected": 1 + len(members.alive) + members.down(),
        "spore_wal_bytes": usage.bytes,
        "spore_wal_entries": usage.live_entries,
        "spore_wal_waits_seconds": context.committer.waits_seconds(),
        "spore_commit_groups": context.committer.groups,
        "spore_commit_effects": context.committer.effects,
        "spore_session_sent_bytes": context.sessions.sent_bytes,
        "spore_session_sent_messages": context.sessions.sent_messages,
        "spore_session_received_bytes": context.sessions.received_bytes,
        "spore_disk_used_bytes": members.own.used_bytes + context.space.trash_bytes,
        "spore_disk_capacity_bytes": members.own.capacity_bytes,
        "spore_accepting": members.own.accepting,
        "spore_sent_payload_bytes": context.throttle.sent_bytes,
        "spore_relayed_artifacts": context.relay_server.carried,
        "spore_relayed_bytes": context.relay_server.carried_bytes,
        "spore_not_running": len(context.not_running()),
        "spore_uptime_seconds": context.loop.time() - context.started,
        "spore_resident_bytes": process.memory_info().rss,
        "spore_cpu_seconds": sum(process.cpu_times()[:2]),
    }


def _of_run(run: RunHealth, now_ms: int) -> dict[str, float | None]:
    return {
        "spore_run_running": run.state == RUNNING,
        "spore_run_failed": run.state in (FAILED, UNSAFE, INTERRUPTED),
        "spore_run_step": run.current.step if run.current else None,
        "spore_run_durable_step": run.durable.step if run.durable else None,
        "spore_run_durable_age_seconds": max(0, now_ms - run.durable.saved_ms) / 1000 if run.durable else None,
        "spore_run_at_risk": run.protection is Protection.AT_RISK,
        "spore_run_stopped_saving": run.stopped_saving,
        "spore_run_went_backwards": bool(run.went_backwards),
    }


def _of_player(player: PlayerRow) -> dict[str, float | None]:
    models = player["models"]
    return {
        "spore_player_alive": player["state"] in ("alive", "suspect"),
        "spore_player_has_newest_model": all(model["newest"] for model in models) if models else None,
        "spore_player_game_age_seconds": player["newest_game_age_s"],
        "spore_player_games_per_minute": player["games_per_minute"],
        "spore_player_unsent_bytes": player["unsent_bytes"],
        "spore_player_unsent_age_seconds": player["unsent_age_s"],
    }
