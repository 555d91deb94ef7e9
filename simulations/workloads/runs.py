"""The attempts of one run, whose trainers misbehave, and the users and agents that act on its history.

Hours and days pass between saves. After the faults have healed, another day or week passes, and the nodes tidy up.
"""

from random import Random

from protocol.events import CatchUp
from protocol.leases.quorum import register_vote
from protocol.retention import deleting, upkeep
from protocol.retention.watch_retention import KEEP_LAST
from protocol.streams import order, pruning
from protocol.values import NodeId
from simulations.checks.runs import RunRules
from simulations.engine.links import Cut
from simulations.fakes.environment import Environment
from simulations.fakes.node import SimNode
from simulations.workloads.options import Options
from simulations.workloads.programs import Program, declare, run_program
from simulations.workloads.run_attempts import Attempt, End, Plan, Start
from simulations.workloads.run_directories import Layout
from simulations.workloads.run_leases import POLL_MS
from simulations.workloads.run_users import RunUsers
from simulations.workloads.run_watches import RunWatch, Workspace

STREAM = "watch/run7"
HOUR_MS = 3_600_000
SKIPS_MS = (HOUR_MS // 3, 2 * HOUR_MS, 9 * HOUR_MS, 30 * HOUR_MS, 70 * HOUR_MS)
LAST_SKIPS_MS = (49 * HOUR_MS, 140 * HOUR_MS, 200 * HOUR_MS)  # each is longer than a day plus the clocks' errors
SKIP_CHANCE = 0.15  # after each save
REPEAT_CHANCE = 0.35  # of a crash loop: the next attempt makes the same mistakes
CUT_MS = (8_000, 18_000)
OFF_MS = (500, 8_000)
LONG_MS = 20_000  # a shorter simulation would end before the others replace a writer that is cut off
LEFTOVER_POLL_MS = 1_000
RELISTING_MS = 3_000  # a skip makes the guests' periodic listing due, which is not the traffic of an idle cluster
SMALL_SAVE_BYTES = 300_000


class Runs:
    def __init__(self, env: Environment, nodes: dict[NodeId, SimNode], options: Options, seed: int) -> None:
        """`nodes` includes the guests."""
        self.env, self.options = env, options
        self.nodes = [nodes[name] for name in sorted(nodes)]
        self.random = random = Random(f"{seed}/runs")
        self.rules = RunRules(env.oracle, STREAM, options.clock_error_ms)
        self.layout = Layout(random.random() < 0.6, random.choice((1, 1, 2)), options.save_bytes or SMALL_SAVE_BYTES)
        self.keep_last = random.choice((0, 0, 0, 1, 2))
        self.users = RunUsers(self.nodes, self.rules, random, self._skip_and_tidy)
        self._intruder = [node for node in self.nodes if node.scope][-1] if options.intruder else None
        self._has_intruded = False
        self.plans: list[Plan] | None = None  # a test's next attempts; by default they are drawn, as are further faults
        self.attempts: list[Attempt] = []
        self._spaces = {node.name: Workspace() for node in self.nodes}
        self._leftovers: dict[NodeId, int] = {}  # the process of each agent that watches an exited attempt's directory
        self._aged_ms = 0
        self._aged_snapshots = 0  # a machine that returns later stores one more, and days must pass again
        self._tidied_ms = 0

    def schedule(self) -> None:
        if not self.options.attempts:
            return
        for node in self.nodes:
            self.env.schedule.after(0, node.skip_time, self.random.randint(0, self.options.clock_error_ms))
        self.env.schedule.after(POLL_MS, self._poll)
        self._register_votes()

    def _register_votes(self) -> None:
        self.env.schedule.after(LEFTOVER_POLL_MS, self._register_votes)
        for node in self.nodes:
            if node.is_ready() and (step := register_vote(node.core.streams)) is not None:
                node.handle(step)

    def _poll(self) -> None:
        is_busy = self.env.schedule.now_ms < self.options.busy_ms and len(self.attempts) < self.options.attempts
        self.env.schedule.after(POLL_MS if is_busy else LEFTOVER_POLL_MS, self._poll)
        self.rules.check()
        for node in self.nodes:
            self._resume_watch(node)
        is_idle = not any(each.is_running() and not each.is_cut_off for each in self.attempts)
        if not is_idle or self.users.is_waiting():
            return
        if is_busy:
            self._continue_run()
        elif self._intruder is not None and not self._has_intruded:
            self._has_intruded, self.rules.intruder = True, self._intruder.name
            self._launch(self._intruder, Plan(Start.CLEARS_DIRECTORY, self.random.randint(0, 7), End.DESTROYS_HISTORY))

    # --- attempts ---

    def _continue_run(self) -> None:
        if self.plans == [] or (self.attempts and self.plans is None and self.users.act()):
            return
        free = [
            node for node in self.nodes if node.is_ready() and not self._is_busy(node) and node is not self._intruder
        ]
        is_home = self.options.nodes == 1 and self.options.guests
        if is_home or self.options.save_bytes:  # the members only store, or their disks are too small to train on
            free = [node for node in free if node.scope is not None]
        if free:
            self._launch(self.random.choice(free), self.plans.pop(0) if self.plans else self._draw_plan())

    def _is_busy(self, node: SimNode) -> bool:
        is_running = any(each.node is node and each.is_running() for each in self.attempts)
        return is_running or self._leftovers.get(node.name) == node.process_id

    def _draw_plan(self) -> Plan:
        random = self.random
        if not self.attempts:
            return Plan(Start.RESUMES, random.randint(3, 5), random.choice((End.SUCCEEDS, End.FAILS)))
        last = self.attempts[-1].plan
        if random.random() < REPEAT_CHANCE and last.end is not End.IS_CUT_OFF:
            return last
        start = random.choices(list(Start), (5, 3, 2, 0))[0]
        end = random.choices(list(End)[:-1], (8, 3, 3, 2, 1) if self.options.busy_ms < LONG_MS else (3, 1, 1, 4, 4))[0]
        command = "other" if random.random() < 0.15 else "train"
        if end is End.IS_CUT_OFF:
            return Plan(start, random.randint(3, 6), end, command, pause_ms=random.choice((1_000, 3_000)))
        return Plan(start, random.choice((0, 1, 1, 2, 4)), end, command)

    def _launch(self, node: SimNode, plan: Plan) -> None:
        attempt = Attempt(self, node, self._spaces[node.name], plan)
        self.attempts.append(attempt)
        run_program(node, attempt.program())

    def _resume_watch(self, node: SimNode) -> None:
        """Store the last saves of an attempt that died with its agent or was not safe."""
        if self._spaces[node.name].attempt is not None and node.is_ready() and not self._is_busy(node):
            self._leftovers[node.name] = node.process_id
            run_program(node, self._store_last_saves(node))

    def _store_last_saves(self, node: SimNode) -> Program:
        node.count_hit("run_watch_resumed")
        space = self._spaces[node.name]
        watch = RunWatch(node, space, self.layout, self.rules, self.random)
        for _ in range(3):
            yield from watch.update()
            yield POLL_MS
        yield from watch.close()
        del self._leftovers[node.name]
        if self.plans is None and self.env.schedule.now_ms < self.options.busy_ms and self.random.random() < 0.5:
            self._launch(node, Plan(Start.RESUMES, 2, End.SUCCEEDS, pause_ms=1_000))  # its service starts it again
            self.attempts[-1].is_cut_off = True

    # --- faults that an attempt asks for ---

    def pass_time(self) -> None:
        if self.random.random() < SKIP_CHANCE:
            self._skip_and_tidy(self.random.choice(SKIPS_MS))

    def _skip_and_tidy(self, duration_ms: int) -> None:
        self._skip(duration_ms)
        node = self.random.choice(self.nodes)
        node.handle(CatchUp())
        node.later(2 * POLL_MS, self._tidy, node)

    def _skip(self, duration_ms: int) -> None:
        self.rules.skip(duration_ms)
        for node in self.nodes:
            node.skip_time(duration_ms)

    def cut_off(self, node: SimNode) -> None:
        """Separate a machine from the others for a while. It may still reach some members."""
        here = {each.name: None for each in self.nodes if each is node or self.random.random() < 0.2}
        cut = Cut(here, {each.name: None for each in self.nodes if each.name not in here})
        self.env.network.cut(cut)
        self.env.schedule.after(self.random.randint(*CUT_MS), self.env.network.mend, cut)

    def power_off(self, node: SimNode) -> None:
        """Crash a machine. It returns with its disk, perhaps without reaching the others."""
        node.crash(power=self.random.random() < 0.5)
        if self.plans is None and self.random.random() < 0.5:
            self.cut_off(node)
        self.env.schedule.after(self.random.randint(*OFF_MS), node.start)

    # --- the end of the run ---

    def _tidy(self, node: SimNode) -> None:
        """Do what each agent does once an hour."""
        if not node.is_ready() or self._is_busy(node):
            return
        view = node.core.streams
        events = [event for run in deleting.expired(view) for event in deleting.purge(view, run)]
        events = events or upkeep.tidy(view, STREAM) or pruning.collect_abandoned(view, STREAM)
        if events:
            node.count_hit("run_tidied")
            run_program(node, declare(events))
            self._tidied_ms = self.env.schedule.now_ms

    def unconverged(self, living: list[SimNode]) -> list[str]:
        """Once the cluster has converged, check each node's choice, let days pass, and wait for the pruning."""
        if not self.options.attempts:
            return []
        if busy := [node.name for node in self.nodes if self._is_busy(node)]:
            return [f"the attempt on {busy[0]} has not ended"]
        if self.users.is_waiting() or (self._intruder is not None and not self._has_intruded):
            return ["a user has not finished"]
        if not self._aged_ms or len(self.rules.snapshots) > self._aged_snapshots:
            self._aged_ms = self.env.schedule.now_ms
            self._aged_snapshots = len(self.rules.snapshots)
            self._check_choices(living)
            latest_ms = max(node.clock_ms() for node in self.nodes)
            for node in self.nodes:  # while the clocks differ, protections end at different times
                node.skip_time(latest_ms - node.clock_ms())
            self._skip(self.random.choice(LAST_SKIPS_MS))
            self._tidied_ms = self.env.schedule.now_ms
            for node in living:
                node.handle(CatchUp())  # sooner than the periodic comparison
            for node in self.users.guests:
                self._tidy(node)  # only its writer can end an epoch again whose retirement another node has replaced
        up_to_date = [node for node in living if node.core.streams.is_up_to_date()]
        if up_to_date:
            self._tidy(self.random.choice(up_to_date))
        if not up_to_date or self.env.schedule.now_ms - self._tidied_ms <= LEFTOVER_POLL_MS:
            return ["the run's history is still being pruned"]
        if self.options.guests and self.env.schedule.now_ms - self._aged_ms < RELISTING_MS:
            return ["the guests are listing their scope"]
        problems = [
            problem for node in living for problem in self.rules.parts.garbage(node.name, node.disk, node.clock_ms())
        ]
        view = living[0].core.streams
        current = next(iter(order.snapshots_of(view, STREAM)), None)
        if current is None or not view.is_durable(current):
            return problems  # the disks or the quota are full, and nothing is pruned without a durable successor
        return problems or self.rules.surplus(living[0].name, current, self.keep_last or KEEP_LAST)

    def _check_choices(self, living: list[SimNode]) -> None:
        for node in living:
            view = node.core.streams
            snapshots = order.snapshots_of(view, STREAM)
            self.rules.chose(node.name, next(filter(view.is_available, order.complete_among(snapshots)), None))
            self.rules.lists(node.name, snapshots, self.users.deleted)

    def judge(self, living: list[SimNode]) -> None:
        if self.options.attempts:
            self.rules.check()
            self._check_choices(living)
