"""The mistakes of trainers and their users. Each continues a run that has durable progress, on the given machines.

A trainer that restarts from zero saves often enough to displace the good checkpoint from the last saves. It runs
with `--no-require-resume`, so only the history's rules protect that checkpoint. The functions whose names end in
`with_defaults` pass no such option: spore must stop each trainer that starts over, and no other.
"""

from collections.abc import Callable
from contextlib import suppress

from tests.stress.blackbox.attempts import EndedError
from tests.stress.blackbox.cluster import PORT, Machine
from tests.stress.blackbox.oracle import KEEP
from tests.stress.blackbox.runs import Ending, Run
from tests.stress.blackbox.trainer import FILE, FOLDERS_KEPT

DISPLACING = KEEP + 1  # saves; one more, because the first snapshot may still contain the good checkpoint
GOOD_STEPS = DISPLACING + 2
EXIT_UNSAFE = 74

Mistake = Callable[[Run, Machine, Machine], None]


def train_well(run: Run, machine: Machine) -> None:
    """Begin a run, with more progress than any mistake makes."""
    with run.attempt(machine) as training:
        training.save(GOOD_STEPS, wait=run.layout == FILE)  # without a step, spore counts the saves that it sees
        training.preempt()


def resume(run: Run, machine: Machine, _other: Machine) -> None:
    with run.attempt(machine) as training:
        training.resume()
        training.save(2)
        training.preempt()


def restart_from_zero(run: Run, machine: Machine, _other: Machine) -> None:
    with run.attempt(machine, must_resume=False) as training:
        training.save(DISPLACING)
        training.finish()


def resume_with_defaults(run: Run, machine: Machine, other: Machine) -> None:
    """A correct trainer continues after each ending."""
    resume(run, machine, other)  # the run may have finished
    for chosen, ending in zip((other, other, machine), Ending, strict=True):
        _continue_with_defaults(run, chosen, ending)


def start_over_with_defaults(run: Run, machine: Machine, other: Machine) -> None:
    """A trainer overwrites or deletes the newest save unread, and has each ending. A correct one then continues."""
    resume(run, machine, other)  # the run may have finished
    before = run.restored(machine)
    for chosen, ending in zip((other, other, machine), Ending, strict=True):
        with run.attempt(chosen, again=False) as training:
            with suppress(EndedError):
                training.attempt.ask("log")
                training.save(FOLDERS_KEPT, wait=False)
            training.end_stopped(ending, before)
    _continue_with_defaults(run, other, Ending.PREEMPTED)


def _continue_with_defaults(run: Run, machine: Machine, ending: Ending) -> None:
    step = run.history.step_of_result()
    with run.attempt(machine, again=False) as training:
        training.resume(step)
        training.attempt.ask("log")
        training.save(FOLDERS_KEPT)
        training.end_counted(ending)


def crash_in_a_loop(run: Run, machine: Machine, other: Machine) -> None:
    """Each attempt ignores the checkpoint, so there are more regressions than the bound allows protections."""
    for number in range(2 * DISPLACING):
        with run.attempt(other if number % 4 == 3 else machine, must_resume=False) as training:
            training.save(FOLDERS_KEPT, wait=False)
            training.crash()


def tear_saves(run: Run, machine: Machine, other: Machine) -> None:
    for chosen in (machine, machine, other, other):
        with run.attempt(chosen) as training:
            training.resume(step=1)
            training.tear()
    with run.attempt(machine) as training:
        training.resume(step=1)
        training.finish()


def clear_directory(run: Run, machine: Machine, _other: Machine) -> None:
    with run.attempt(machine) as training:
        training.resume()
        training.attempt.ask("clear")
        training.save(DISPLACING)
        training.preempt()


def reuse_name(run: Run, machine: Machine, _other: Machine) -> None:
    """Another experiment has its own directory, and the same name."""
    with run.attempt(machine, folder="experiment", must_resume=False) as training:
        training.save(DISPLACING)
        training.finish()


def return_late(run: Run, machine: Machine, other: Machine) -> None:
    """A machine is cut off and goes on saving. It returns while its successor runs, which must not be disturbed."""
    network = run.cluster.network
    with run.attempt(machine, folder="cut-off") as stale:
        stale.resume()
        stale.save()
        for slot in set(network.nodes) - {machine.slot}:
            network.block(machine.slot, slot, PORT, silently=False)
        run.await_state(other, "interrupted")
        with run.attempt(other) as successor:
            successor.resume(step=1)
            successor.save()
            with suppress(EndedError):
                stale.save(DISPLACING, wait=False)
            network.unblock(*network.nodes)
            stale.ended(stale.attempt.wait(), expected=EXIT_UNSAFE)
            successor.save()
            successor.finish()


LOCAL: tuple[Mistake, ...] = (
    restart_from_zero,
    resume_with_defaults,
    start_over_with_defaults,
    crash_in_a_loop,
    tear_saves,
    clear_directory,
    reuse_name,
)
