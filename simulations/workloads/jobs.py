"""Simulates training jobs that save checkpoints from several hosts.

Each host's agent drives `ShareWriter` and prunes old saves, as `node.capture.watch.shares` does. A *share* is one
host's part of a save. A job's *world* is its total number of ranks. A `TrueSave` is the oracle's record of a save.

A job saves at a fixed interval until it dies, alone or with some of its machines. The next attempt chooses its hosts
again, resumes from the newest whole checkpoint, and so writes some steps again. An attempt of `spore run` may also
ignore that checkpoint, crash after each first save, or follow a rollback.

A seed's result depends on the order of the calls to `Jobs.random`.
"""

from contextlib import suppress
from dataclasses import dataclass, field, replace
from random import Random

from protocol.fleet import MIB
from protocol.holds import Cause, held_snapshot
from protocol.leases import tenure
from protocol.leases.procedures import catch_up
from protocol.leases.tenure import Granted
from protocol.retention import save_retention, save_rollback
from protocol.retention.keeping import EXTRA_MAX
from protocol.shares.records import NO_PROOF, InvalidShareError, Job, Proof, Share
from protocol.shares.saves import Save
from protocol.streams.sharing import RetiredSaveError, ShareWriter, next_count, slack_ms
from protocol.streams.summary import short_name
from protocol.values import NodeId
from simulations.checks.failures import Failure
from simulations.checks.saves import SaveRules, TrueSave
from simulations.checks.snapshots import SnapshotRules
from simulations.engine.disks import EPOCH_MS
from simulations.fakes.environment import Environment
from simulations.fakes.node import SimNode
from simulations.workloads.fleets import storage_and_gpus
from simulations.workloads.options import Options
from simulations.workloads.programs import Program, RefusedError, SimTimer, accepted, declare, execute, run_program

FIRST_MS = 2_000  # by then the nodes have connected
POLL_MS = 1_000  # between checks of the disks and of one node's answers
FOLLOW_MS = 400  # between a host's checks of its last save
SPACE_MS = 5_000  # between deletions for space; the agent waits twice as long
COLLECT_POLLS = 4  # between prunings by any node; the agent waits an hour
INTERVAL_MS = (2_000, 3_500)
FILLING_MS = 1_200  # the interval of a job that fills the disks
SPREAD_MS = 300  # from the first host's save to the last one's
FIRST_HOST_POLLS = 5  # how long a file that all hosts have waits for the first host's record of it
RESTART_MS = (300, 2_000)
REPLACE_MS = (500, 5_000)
HOSTS_MAX = 3
INDEX_BYTES = 400
DEATH_CHANCE = 0.4  # per save at the longest interval, and a quarter of that when it is reported as durable
TORN_CHANCE = 0.1
FROM_ZERO_CHANCE = 0.6  # per attempt of `spore run`
CRASH_LOOP_CHANCE = 0.4  # that an attempt which starts from zero is the first of a crash loop
ROLLBACK_CHANCE = 0.5  # per attempt, once a save is protected
HEAD_START = 10  # the steps between the first attempt's saves, so that no attempt from zero catches up
LOOP_MS = 700  # the interval of the saves in a crash loop
OUTAGE_CHANCE = 0.2  # per save into the same directory


@dataclass(slots=True, eq=False)
class Run:
    """One training run, with all its attempts.

    With `is_counted`, every checkpoint overwrites the same directory. Its name then has no step, so each host's agent
    identifies the saves by counting them.
    """

    folder: str
    keep_last: int
    is_counted: bool = False
    hosts: list[Host] = field(default_factory=list)  # of the running attempt
    attempts: int = 0
    step: int = 0
    is_starting: bool = False  # a first host is taking the lease
    is_looping: bool = False  # every attempt starts from zero, and dies after a save or two
    was_rolled_back: bool = False

    @property
    def is_watched(self) -> bool:
        """Whether `spore run` starts the attempts, which then take a lease."""
        return self.folder.startswith("watch/")


@dataclass(slots=True, eq=False)
class Host:
    """A host of one attempt. `count` and `shared` survive restarts of its agent."""

    node: SimNode
    job: Job
    shared_process_id: int  # the agent's process id at the last share, or at the job's start
    written: tuple[TrueSave, Share] | None = None  # the last save that the trainer has written to this host
    shared: tuple[TrueSave, Share] | None = None  # the last save of which the agent has stored this host's share
    count: int = 0  # the id of that save
    cause: str = ""  # the regression that its agent has seen
    busy_process_id: int = -1  # of the agent process that is storing a share


class Jobs:
    """Plays the trainers and their agents for all runs, and reports each save to the oracle."""

    def __init__(self, env: Environment, nodes: dict[NodeId, SimNode], options: Options, seed: int) -> None:
        self.env = env
        self.nodes = nodes
        self.options = options
        self.random = Random(f"{seed}/jobs")
        self.rules = SaveRules(env.oracle)
        self._stream_rules = SnapshotRules(env.oracle)
        self.runs = [self._draw_run(number) for number in range(options.jobs)]
        self._common = self.random.randbytes(32)  # a file that is the same in every save, such as a tokenizer
        self._polls = 0

    def _draw_run(self, number: int) -> Run:
        if self.options.save_bytes:
            return self.random.choice((Run(f"checkpoint/checkpoints/run{number}", 0), Run(f"watch/run{number}", 5)))
        if self.random.random() < 0.3 and not (self.options.skew_ms_max or self.options.clock_ms_max):
            return Run(f"watch/run{number}", self.random.randint(1, 2), is_counted=True)
        if self.random.random() < 0.6:
            return Run(f"watch/run{number}", self.random.choice((1, 1, 1, 2, 3)))
        return Run(f"checkpoint/checkpoints/run{number}", self.random.choice((0, 1, 1, 2)))

    def schedule(self) -> None:
        for run in self.runs:
            self.env.schedule.after(FIRST_MS, self._start, run, 0)
        if self.runs:
            self.env.schedule.after(FIRST_MS, self._poll)

    def _is_busy(self) -> bool:
        """Whether the simulation is still in its first phase, which has the workload and the faults."""
        return self.env.schedule.now_ms < self.options.busy_ms

    # --- the trainer ---

    def _start(self, run: Run, world: int) -> None:
        """Start an attempt on the machines that are free. `world` is that of the last attempt."""
        _, gpu_names = storage_and_gpus(self.nodes)
        machines = [self.nodes[name] for name in gpu_names]
        free = [node for node in machines if node.is_ready() and not (node.store.shared or node.store.gone)]
        if len(free) < 2:
            if self._is_busy():
                self.env.schedule.after(POLL_MS, self._start, run, world)
            return
        nodes = self.random.sample(free, self.random.randint(2, min(HOSTS_MAX, len(free))))
        if run.is_watched:
            run.is_starting = True
            run_program(nodes[0], self._take_lease(run, nodes, world))
            self._restart_if_crashed(run, nodes[0], nodes[0].process_id, world)
        else:
            self._begin(run, nodes, world)

    def _take_lease(self, run: Run, nodes: list[SimNode], world: int) -> Program:
        """Begin an attempt of `spore run` once its first host has started a term."""
        node = nodes[0]
        timer = SimTimer(node)
        view = node.core.streams
        token = self.random.randbytes(8).hex()
        outcome = None
        with suppress(RefusedError):
            if (yield from execute(node, catch_up(view, timer, POLL_MS))):
                outcome = yield from execute(node, tenure.take(view, timer, short_name(run.folder), token, True))
        run.is_starting = False
        if isinstance(outcome, Granted) and outcome.term and all(each.is_ready() for each in nodes):
            self._begin(run, nodes, world)
        elif self._is_busy():
            self.env.schedule.after(POLL_MS, self._start, run, world)

    def _restart_if_crashed(self, run: Run, node: SimNode, process_id: int, world: int) -> None:
        """Start the attempt again if its first host crashes while it is taking the lease."""
        if not run.is_starting or not self._is_busy():
            return
        if node.is_running(process_id):
            self.env.schedule.after(FOLLOW_MS, self._restart_if_crashed, run, node, process_id, world)
        else:
            self._start(run, world)

    def _begin(self, run: Run, nodes: list[SimNode], world: int) -> None:
        run.attempts += 1
        run.hosts = hosts_of(f"attempt {run.attempts}", nodes, self.random.randint(1, 2))
        if world:
            nodes[0].count_hit("job_restarted" if world == run.hosts[0].job.world else "job_resized")
        is_rolled_back = run.is_watched and self._roll_back(run, nodes[0])
        delay_ms = SPREAD_MS if is_rolled_back else 0
        self.env.schedule.after(delay_ms, self._resume, run, run.hosts)

    def _roll_back(self, run: Run, node: SimNode) -> bool:
        """Roll a run back to a protected save, by chance and at most once. Return whether a rollback has started."""
        view = node.core.streams
        explained = () if run.was_rolled_back else save_retention.explain(view, run.folder)
        protected = [save for save, kept in explained if kept.hold and view.is_durable(kept.index)]
        if not protected or self.random.random() >= ROLLBACK_CHANCE:
            return False
        saves = save_rollback.saves_with_id(view, run.folder, protected[0].id)
        run.was_rolled_back = True
        run.is_looping = False
        run_program(node, self._rolling_back(node, run, saves))
        return True

    def _rolling_back(self, node: SimNode, run: Run, saves: list[Save]) -> Program:
        view = node.core.streams
        true_save = self.rules.committed(saves[0].digest)
        known = view.saves_below(run.folder)
        saves_so_far = len(self.rules.saves)
        with suppress(RefusedError):
            accepted((yield save_rollback.to_saves(view, run.folder, saves)))
            node.count_hit("job_rolled_back")
            true_save.rolled_back_at = saves_so_far
            self._note_ancestry(true_save, known)

    def _resume(self, run: Run, hosts: list[Host]) -> None:
        """Choose the attempt's first step and its interval, and make its first save."""
        node = hosts[0].node
        newest = self._newest(node, run) if node.is_ready() else None
        run.step = self.rules.committed(newest.digest).progress if newest else 0
        if run.is_watched and run.step and (run.is_looping or self.random.random() < FROM_ZERO_CHANCE):
            node.count_hit("job_crash_loop" if run.is_looping else "job_from_zero")
            run.step = 0
            run.is_looping |= not run.is_counted and self.random.random() < CRASH_LOOP_CHANCE
        if not run.step and (run.is_counted or self.random.random() < 0.5):
            hosts[0].cause = Cause.NOT_RESUMED  # spore detects an unread checkpoint only on some file systems
        interval_ms = FILLING_MS if self.options.save_bytes else self.random.randint(*INTERVAL_MS)
        if run.is_looping:
            interval_ms = LOOP_MS
            self.env.schedule.after(self.random.randint(LOOP_MS // 2, 2 * LOOP_MS), self._die, run, hosts, 0)
        self._save(run, hosts, interval_ms)

    def _save(self, run: Run, hosts: list[Host], interval_ms: int) -> None:
        """Write one checkpoint on all hosts, and schedule the next save and any faults."""
        if not hosts or run.hosts is not hosts or not self._is_busy():
            return
        if any(host.node.gone or host.node.store.gone for host in hosts):
            self._die(run, hosts, 0)
            return
        self.env.schedule.after(interval_ms, self._save, run, hosts, interval_ms)
        if run.is_counted and any(host.written and not host.shared for host in hosts):
            return  # hosts cannot tell the first two saves apart if one misses the first; see `slack_ms`
        has_head_start = run.is_watched and run.attempts == 1 and not run.is_counted
        run.step += HEAD_START if has_head_start else 1
        directory = "last" if run.is_counted else f"step-{run.step}"
        save = self._draw_save(f"{run.folder}/{directory}", hosts)
        save.progress = run.step
        for host in hosts:
            self.env.schedule.after(self.random.randint(0, SPREAD_MS), self._written, run, host, save)
        if run.is_counted and self.random.random() < OUTAGE_CHANCE:
            self.env.schedule.after(interval_ms // 2, self._stop_agents, hosts, interval_ms)
        death_chance = 2 * DEATH_CHANCE if run.is_watched else DEATH_CHANCE
        if self.random.random() < death_chance * interval_ms / INTERVAL_MS[1]:
            delay_ms = self.random.randint(0, self.random.choice((SPREAD_MS, interval_ms)))
            destroyed_machines = self.random.choice((0, 1, 1, len(hosts)))
            self.env.schedule.after(delay_ms, self._die, run, hosts, destroyed_machines)

    def _stop_agents(self, hosts: list[Host], interval_ms: int) -> None:
        """Kill the agents of a job that keeps running, so that each misses a different number of saves."""
        for node in (host.node for host in hosts if self._is_busy()):
            node.count_hit("agent_missed_saves")
            node.crash(power=False)
            self.env.schedule.after(interval_ms * self.random.randint(1, 3), node.start)

    def _draw_save(self, name: str, hosts: list[Host]) -> TrueSave:
        """Generate a save's files: one that is unique to each host, and sometimes one that all hosts have."""
        random = self.random
        fixed_size = self.options.save_bytes // len(hosts)  # 0: the sizes are random
        same_in_every_save = {self._common: 900}
        same_in_this_save = {random.randbytes(32): 900 if fixed_size else 2 * MIB}
        on_all_hosts = random.choice(({}, {}, same_in_every_save, same_in_this_save))
        files = []
        for _ in hosts:
            digest = random.randbytes(32)
            size = fixed_size or random.choice((5_000, 5_000, 2 * MIB, 9 * MIB))
            files.append({**on_all_hosts, digest: size})
        if any(save.name == name for save in self.rules.saves):
            hosts[0].node.count_hit("step_saved_again")
        is_torn = random.random() < TORN_CHANCE
        save = TrueSave(name, [host.node.store for host in hosts], files, hosts[0].job.id, is_torn)
        self.rules.saves.append(save)
        self._stream_rules.digests.update(digest for each in files for digest in each)
        return save

    def _clock_ms(self, node: SimNode) -> int:
        return node.clock_ms() if node.up else EPOCH_MS + self.env.schedule.now_ms + node.clock_offset_ms

    def _written(self, run: Run, host: Host, save: TrueSave) -> None:
        """Record that the trainer has written a host's files, and let the host's agent store them."""
        if host not in run.hosts or host.node.store is not save.stores[host.job.host]:
            return
        now_ms = self._clock_ms(host.node)
        proof = _proof(save, host.job.host)
        share = Share(listed=proof.listed, present=proof.present, keep_last=run.keep_last)
        host.written = save, replace(share, began_ms=now_ms, saved_ms=now_ms)
        self._share_written(run, host)

    def _die(self, run: Run, hosts: list[Host], machines: int) -> None:
        """End an attempt, and destroy this many of its machines. Most are replaced under the same name."""
        if not hosts or run.hosts is not hosts or not self._is_busy():
            return
        run.hosts = []
        if any(host.written != host.shared or host.written is None for host in hosts):
            hosts[0].node.count_hit("job_died_mid_save")
        for node in (host.node for host in self.random.sample(hosts, machines) if not host.node.gone):
            node.count_hit("job_destroyed" if machines == len(hosts) else "host_destroyed")
            node.vanish()
            if not node.store.ephemeral or self.random.random() < 0.8:
                node.switched_off = True
                self.env.schedule.after(self.random.randint(*REPLACE_MS), node.replace_machine)
        self.env.schedule.after(self.random.randint(*RESTART_MS), self._start, run, hosts[0].job.world)

    # --- a host's agent ---

    def _share_written(self, run: Run, host: Host) -> None:
        """Start storing a host's last save, unless its agent is down, is busy, or has already stored it."""
        node = host.node
        if node.is_ready() and host.written != host.shared and host.busy_process_id != node.process_id:
            host.busy_process_id = node.process_id
            run_program(node, self._share(run, host))

    def _share(self, run: Run, host: Host) -> Program:
        """Store a host's share of its last save, and then follow that save until it is durable."""
        assert host.written is not None
        written = host.written
        save, share = written
        view = host.node.core.streams
        count = self.rules.saves.index(save)  # an id on which all hosts agree, unless they must count
        if run.is_counted:
            interval_ms = share.saved_ms - host.shared[1].saved_ms if host.shared else None
            has_restarted = host.shared_process_id != host.node.process_id
            share = replace(share, slack_ms=slack_ms(interval_ms, has_restarted))
            count = next_count(view, save.name, host.job, host.count, share)
            if count > host.count + 1:
                host.node.count_hit("save_skipped")
        try:
            with suppress(RetiredSaveError):
                writer = ShareWriter(view, save.name, host.job, str(count), host.cause)
                yield from self.store(host.node, writer, save, share)
            host.shared = written
            host.count = count
            host.shared_process_id = host.node.process_id
        except RefusedError, InvalidShareError:
            host.busy_process_id = -1
            return
        host.busy_process_id = -1
        yield from self._follow(run, host, save.name, host.job.epoch(str(count)))

    def store(self, node: SimNode, writer: ShareWriter, save: TrueSave, share: Share) -> Program:
        """Add a host's files as parts, and commit its share. Raises RefusedError and RetiredSaveError."""
        host = writer.job.host
        for digest, size in save.files[host].items():
            for _ in range(FIRST_HOST_POLLS if digest in save.files[0] else 0):
                if writer.awaits_first_host(digest, size):
                    yield SPREAD_MS // 2
            if not writer.has(digest):
                accepted((yield [writer.add(digest, digest, size, node.spool(digest, size))]))
        index = self.random.randbytes(32)
        self.rules.committing(index, save, host)
        if host == 0:
            self._note_ancestry(save, writer.view.saves_below(save.folder))
        self._stream_rules.digests.add(index)
        put = writer.index(index, index, INDEX_BYTES, node.spool(index, INDEX_BYTES), list(save.files[host]), share)
        accepted((yield [put]))

    def _note_ancestry(self, save: TrueSave, known: list[Save]) -> None:
        """Tell the oracle the jobs that a save descends from, directly or through another."""
        for each in known:
            if 0 in each.indexes:
                ancestor = self.rules.committed(each.indexes[0].digest)
                save.heard_of |= {ancestor.job, *ancestor.heard_of}

    def _follow(self, run: Run, host: Host, name: str, epoch: str) -> Program:
        """Until a save is durable, make space for it. The first host also prunes whenever the save has advanced."""
        node = host.node
        core = node.core
        shared = host.shared
        is_announced = False
        is_durable = False
        space_ms = node.clock_ms() + POLL_MS  # the earliest time of the next deletion for space
        pause_ms = FOLLOW_MS
        while host.shared == shared and not is_durable and (save := core.streams.save(name, epoch)):
            was_announced = is_announced
            is_announced = save.is_announced
            is_durable = save.is_whole and core.streams.has_copies(save.records)
            if is_durable:
                self._promise(node, run, save)
            has_advanced = is_durable or is_announced != was_announced
            if has_advanced and host.job.host == 0:
                self._prune(node, run)
            if node.clock_ms() >= space_ms and any(record.key in core.backlog.open for record in save.known.values()):
                space_ms = node.clock_ms() + SPACE_MS
                for event in save_retention.plan_for_space(core.streams, core.rotation, run.folder).events():
                    node.count_hit("save_retired_for_space")
                    self.rules.retiring(node.name, event)
                    run_program(node, declare([event]))
            yield pause_ms
            pause_ms = min(SPACE_MS, pause_ms * 5 // 4)

    # --- any agent ---

    def _poll(self) -> None:
        """Run the oracle's checks, retry the shares of counted runs, and let random nodes list and prune the saves."""
        self.env.schedule.after(POLL_MS, self._poll)
        self.rules.check()
        self._polls += 1
        ready = [node for _, node in sorted(self.nodes.items()) if node.is_ready()]
        for run in self.runs:
            for host in run.hosts if run.is_counted else ():
                self._share_written(run, host)
            if ready and self._is_busy():
                self._newest(self.random.choice(ready), run)
            if ready and not self._polls % COLLECT_POLLS:
                node = self.random.choice(ready)
                if not node.core.anti_entropy.is_catching_up():
                    self._prune(node, run)

    def _newest(self, node: SimNode, run: Run) -> Save | None:
        """Return the save from which a job would resume, and let the oracle check everything that a node lists."""
        view = node.core.streams
        available = []
        for save in view.saves_below(run.folder):
            if save.head is not None and view.is_durable(save.head):
                self._promise(node, run, save)
            if save.head is not None and view.is_available(save.head):
                self.rules.reported_available(node.name, save)
                available.append(save)
            elif not save.is_whole:
                node.count_hit("save_incomplete")
        return next(iter(available), None)

    def _promise(self, node: SimNode, run: Run, save: Save) -> None:
        """Tell the oracle that a node reports a save as durable. Sometimes test that by destroying all job hosts."""
        if self.rules.reported_durable(node.name, save):
            node.count_hit("save_durable")
            if self.random.random() < DEATH_CHANCE / 4:
                self.env.schedule.after(0, self._die, run, run.hosts, len(run.hosts))

    def _prune(self, node: SimNode, run: Run) -> None:
        events = save_retention.plan(node.core.streams, run.folder).events()
        for event in events:
            node.count_hit("save_protected" if held_snapshot(event.name) else "save_retired")
            self.rules.retiring(node.name, event)
        run_program(node, declare(events))

    # --- the end of the run ---

    def unconverged(self, living: list[SimNode]) -> list[str]:
        """Describe the retired rows and bytes that are left, and the saves that should have been retired."""
        if not (living and self.runs):
            return []
        problems = [problem for node in living for problem in self._stream_rules.garbage(node.name, node.disk)]
        if problems:
            return self.env.oracle.waste(problems)
        for run in self.runs:
            view = living[0].core.streams
            saves = view.saves_below(run.folder)
            durable = [at for at, save in enumerate(saves) if save.head and view.is_durable(save.head)]
            if run.keep_last and len(durable) >= run.keep_last:
                history = {save.key for save in save_retention.kept_history(view, run.folder)}
                oldest_kept = durable[run.keep_last - 1]
                older = saves[oldest_kept + 1 :]
                # A save without the share of its first host (0) may stay for a while.
                surplus = [save for save in older if 0 in save.indexes and save.key not in history]
                problems += [f"{save.name} is not pruned" for save in surplus]
                extra = [save for save in older if save.key in history and view.is_durable(save.records[-1])]
                if len(extra) > EXTRA_MAX:
                    problems.append(f"{run.folder} keeps {len(extra)} more saves")
        return self.env.oracle.waste(problems)

    def judge(self, living: list[SimNode]) -> None:
        """Check that every node would resume from the newest kept save, or from a later one."""
        self.rules.check()
        for run in self.runs:
            kept = [save for save in self.rules.kept() if save.folder == run.folder]
            for node in living:
                newest = self._newest(node, run)
                offered = self.rules.handed_out(node.name, newest) if newest else None
                for save in kept:
                    if offered is not None and (save is offered or self.rules.may_outrank(offered, save)):
                        continue
                    self.env.oracle.violation(
                        f"{save.name} was durable and is kept, and {node.name} does not offer it", Failure.LOSS
                    )


def hosts_of(attempt: str, nodes: list[SimNode], ranks: int) -> list[Host]:
    """Return the hosts of a job with this many ranks on each node."""
    names = tuple(node.name for node in nodes)
    world = ranks * len(nodes)
    hosts = []
    for index, node in enumerate(nodes):
        own_ranks = tuple(range(index * ranks, (index + 1) * ranks))
        job = Job(attempt, index, len(nodes), own_ranks, world, names)
        hosts.append(Host(node, job, node.process_id))
    return hosts


def _proof(save: TrueSave, host: int) -> Proof:
    """Return a host's evidence that a save is complete.

    As in PyTorch's distributed checkpoints, the first host lists the files of all hosts. About half of the intact saves
    have no such list, so only their ranks show that they are complete. In a torn save, host 1's file is a byte short.
    """
    unique_digest = next(reversed(save.files[0]))
    if not save.is_torn and unique_digest[0] % 2:  # a coin flip on which all hosts agree
        return NO_PROOF
    sizes = {f"__{at}_0.distcp": next(reversed(files.values())) for at, files in enumerate(save.files)}
    listed = sizes if host == 0 else {}
    own_file = f"__{host}_0.distcp"
    missing_bytes = 1 if save.is_torn and host == 1 else 0
    return Proof.of(listed, {own_file: sizes[own_file] - missing_bytes})
