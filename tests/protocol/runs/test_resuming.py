"""Which commands undo a run's progress. Each case holds under any names."""

import random
import re
from string import ascii_lowercase

import pytest

from protocol.runs.resuming import File, History, Judge, Offence, Role
from tests.support.known_faults import known_fault

ROLES = {".db": Role.DATABASE, ".dump": Role.UNKNOWN}


def history_of(earlier):
    """Play the earlier attempts. A word writes a file, `-NAME` deletes it, and `|` begins another attempt."""
    files = {}
    written = set()
    for time_ns, word in enumerate(earlier.split()):
        if word == "|":
            written = set()
        elif word[0] == "-":
            files[word[1:]] = files[word[1:]]._replace(last_ns=None)
        else:
            old = files.get(word, File(word, ROLES.get(word[word.rindex(".") :], Role.SAVE), time_ns, None))
            files[word] = old._replace(last_ns=time_ns, is_rewritten=old.is_rewritten or word in written)
            written.add(word)
    return History(files.values())


def judged(earlier, command):
    """Play a command. `<NAME` reads, `+NAME` appends, `!` is a failure or a preemption, and `=` is a success."""
    judge = Judge(history_of(earlier))
    actions = {"<": judge.read, "-": judge.delete, "+": judge.append}
    for word in command.split():
        if word in "!=":
            judge.end(has_succeeded=word == "=")
        elif word[0] in actions:
            actions[word[0]](word[1:])
        else:
            judge.write(word)
    return judge


def outcome_of(judge):
    if judge.offence:
        return f"stopped by {'-' * judge.offence.is_deletion}{judge.offence.path}"
    return "resumed" if judge.resumed_from else "waits" if judge.suspicion else "goes on"


def renamed(text, seed):
    """Replace each word in the paths, but no extension. One seed in three appends a number, as in `resnet18`."""

    def other(found):
        generator = random.Random(f"{seed} {found[0]}")
        word = "".join(generator.choices(ascii_lowercase, k=6))
        return f"{word}{generator.randint(1, 99)}x" if seed % 3 == 0 else word

    return re.sub(r"(?<![.a-z])[a-z]+", other, text)


LAST = "last.pt last.pt last.pt"
STEPS = "step_1.pt step_2.pt step_3.pt"
ROTATED = "step_1.pt step_2.pt step_3.pt -step_1.pt step_4.pt -step_2.pt"
MILESTONES = "last.pt last.pt step_2.pt last.pt last.pt step_4.pt last.pt"
BEST = "cache.pt best.pt best.pt step_3.pt best.pt step_6.pt"
FOLDS = "cache.pt fold0/best.pt fold0/best.pt fold1/best.pt fold1/best.pt fold2/best.pt"
EPOCHS = "a/epoch_1.pt a/epoch_2.pt b/epoch_1.pt b/epoch_2.pt"

CASES = [
    # One training.
    (LAST, "last.pt", "stopped by last.pt"),
    (LAST, "<last.pt last.pt", "resumed"),
    (STEPS, "step_1.pt", "stopped by step_1.pt"),
    (STEPS, "<step_3.pt step_1.pt", "resumed"),
    (STEPS, "<step_2.pt step_3.pt -step_2.pt", "resumed"),
    (STEPS, "<step_2.pt step_1.pt", "stopped by step_1.pt"),
    (STEPS, "step_4.pt", "goes on"),
    (MILESTONES, "last.pt last.pt", "waits"),
    (MILESTONES, "last.pt last.pt !", "stopped by last.pt"),
    (MILESTONES, "last.pt last.pt step_2.pt", "stopped by step_2.pt"),
    ("last.pt best.pt last.pt best.pt last.pt", "last.pt best.pt", "stopped by best.pt"),
    ("a_1.pt b_1.pt a_2.pt b_2.pt", "a_1.pt b_1.pt", "stopped by b_1.pt"),
    ("a_1.pt b_1.pt a_2.pt b_2.pt", "<a_2.pt a_3.pt -a_2.pt -b_2.pt", "resumed"),
    ("step_1.pt best.pt", "<step_1.pt best.pt", "resumed"),
    ("step_0.pt step_1.pt step_2.pt", "step_0.pt <step_2.pt", "resumed"),
    ("step_0.pt step_1.pt step_2.pt", "step_0.pt step_1.pt", "stopped by step_1.pt"),
    ("s0/r1.h5 s1/r1.h5 s2/r1.h5", "s0/r1.h5 <s2/r1.h5", "resumed"),
    # Rotation.
    (ROTATED, "step_1.pt", "stopped by step_1.pt"),
    (STEPS, "step_7.pt -step_1.pt -step_2.pt -step_3.pt step_8.pt", "stopped by -step_3.pt"),
    (STEPS, "-step_3.pt -step_1.pt -step_2.pt !", "stopped by -step_3.pt"),
    (STEPS, "step_4.pt -step_1.pt -step_2.pt -step_3.pt -step_4.pt merged.pt =", "goes on"),
    # A best model, and files that are written at start-up.
    (BEST, "<cache.pt best.pt", "waits"),
    (BEST, "<cache.pt best.pt !", "stopped by best.pt"),
    (BEST, "<cache.pt best.pt step_3.pt", "stopped by step_3.pt"),
    (BEST, "<best.pt best.pt step_3.pt", "resumed"),
    (BEST, "cache.pt !", "goes on"),
    ("args.pt vocab.pt", "args.pt vocab.pt !", "goes on"),
    ("args.pt", "-args.pt !", "goes on"),
    (f"a.pt b.pt a.pt b.pt {LAST} | a.pt b.pt a.pt b.pt", "a.pt b.pt a.pt b.pt <last.pt last.pt", "resumed"),
    ("last.pt val.dump last.pt last.pt", "<val.dump last.pt", "stopped by last.pt"),
    ("s_1.dump model.pt s_2.dump model.pt", "<s_2.dump model.pt", "resumed"),
    (f"cache.pt {LAST}", "<cache.pt last.pt", "stopped by last.pt"),
    (f"cache.pt {LAST}", "last.pt", "stopped by last.pt"),
    (f"args.pt {LAST} | args.pt", "args.pt last.pt", "stopped by last.pt"),
    (f"args.pt args.pt {LAST}", "args.pt args.pt <last.pt !", "resumed"),
    (f"data_1.npy data_2.npy {LAST} | data_1.npy data_2.npy", "data_1.npy data_2.npy <last.pt", "resumed"),
    ("frames.dat last.pt frames.dat last.pt frames.dat", "+frames.dat last.pt", "stopped by last.pt"),
    ("state.dump model.pt state.dump model.pt", "<state.dump model.pt", "resumed"),
    (f"tokens.dump {LAST}", "<tokens.dump last.pt", "stopped by last.pt"),
    # Several trainings.
    (FOLDS, "<cache.pt fold2/best.pt fold3/best.pt !", "goes on"),
    (FOLDS, "<cache.pt fold0/best.pt", "stopped by fold0/best.pt"),
    (FOLDS, "fold2/best.pt -fold0/best.pt -fold1/best.pt !", "goes on"),
    (FOLDS, "fold2/best.pt -fold0/best.pt -fold1/best.pt fold2/best.pt !", "goes on"),
    ("small/model.pt large/model.pt large/model.pt", "large/model.pt !", "goes on"),
    ("small/model.pt large/model.pt", "small/model.pt !", "stopped by small/model.pt"),
    (EPOCHS, "b/epoch_1.pt b/epoch_2.pt !", "goes on"),
    (EPOCHS, "c/epoch_1.pt !", "goes on"),
    (EPOCHS, "a/epoch_1.pt", "stopped by a/epoch_1.pt"),
    ("scratch.pt scratch.pt fold_1.npy scratch.pt", "scratch.pt scratch.pt fold_2.npy !", "goes on"),
    ("scratch.pt scratch.pt fold_1.npy", "scratch.pt scratch.pt fold_2.npy !", "goes on"),
    ("scratch.pt scratch.pt fold_1.npy scratch.pt", "scratch.pt fold_2.npy scratch.pt !", "goes on"),
    (f"args.pt args.pt {EPOCHS}", "args.pt b/epoch_1.pt b/epoch_2.pt args.pt !", "goes on"),
    ("index.pkl out/7.pt index.pkl out/2.pt", "out/9.pt index.pkl !", "goes on"),
    (f"study.db {LAST}", "<study.db last.pt", "resumed"),
    (f"study.db {LAST}", "-study.db study.db last.pt", "stopped by last.pt"),
    # Batch jobs.
    ("out/7.pt out/2.pt out/9.pt", "out/1.pt out/5.pt !", "goes on"),
    ("out/7.pt out/2.pt out/9.pt", "out/9.pt out/1.pt !", "goes on"),
    ("out/7.pt out/2.pt out/9.pt", "out/7.pt", "stopped by out/7.pt"),
    ("work.pt out_7.pt -work.pt work.pt out_2.pt -work.pt", "work.pt !", "goes on"),
]


@pytest.mark.parametrize(("earlier", "command", "outcome"), CASES)
def test_the_order_of_reads_and_writes_decides_under_any_names(earlier, command, outcome):
    assert outcome_of(judged(earlier, command)) == outcome
    verdict, _, path = outcome.partition(" by ")
    for seed in range(6):
        expected = f"{verdict} by {renamed(path, seed)}" if path else verdict
        assert outcome_of(judged(renamed(earlier, seed), renamed(command, seed))) == expected


def test_a_single_save_stops_a_command_only_if_it_is_known_to_be_a_checkpoint():
    for has_checkpoint in (False, True):
        judge = Judge(History([File("last.pt", Role.SAVE, 1, 1)], has_checkpoint))
        judge.write("last.pt")
        assert judge.has_replaced
        assert (judge.offence is not None) == has_checkpoint


@pytest.mark.parametrize(
    ("earlier", "command"),
    [
        (f"data_1.npy data_2.npy {LAST}", "last.pt !"),
        (f"logger.db {LAST}", "<logger.db last.pt !"),
        ("last.pt loss_91.pt last.pt loss_52.pt last.pt", "last.pt loss_93.pt last.pt !"),
    ],
)
def test_a_restart_that_looks_like_further_work_is_stopped(earlier, command):
    judge = judged(earlier, command)
    with known_fault("A restart replaces newer saves"):
        assert judge.offence is not None


@pytest.mark.parametrize(
    ("earlier", "command"),
    [
        ("fold1/best.pt fold1/best.pt", "fold1/best.pt"),
        ("scratch.pt scratch.pt fold_1.npy scratch.pt", "scratch.pt !"),
    ],
)
def test_a_fold_that_looks_like_a_restart_goes_on(earlier, command):
    judge = judged(earlier, command)
    with known_fault("A correct job is stopped"):
        assert judge.offence is None


def random_saves(generator):
    """Return a training's writes in their order: some start-up files, and then rounds of saves."""
    start_up = [f"{name}.pkl" for name in generator.sample("abc", generator.randint(0, 3))]
    names = generator.sample(["last.pt", "best.pt", "m_{}.pt", "o_{}.pt", "d{}/w.pt"], generator.randint(1, 4))
    periods = {name: generator.randint(1, 3) for name in names}
    steps = range(1, generator.randint(7, 12))
    return start_up, [name.format(step) for step in steps for name in names if step % periods[name] == 0]


@pytest.mark.parametrize("seed", range(100))
def test_a_training_is_stopped_if_it_repeats_its_saves_and_never_if_it_has_read_a_current_one(seed):
    generator = random.Random(seed)
    start_up, saves = random_saves(generator)
    earlier = " ".join(start_up + saves)
    beginning = [generator.choice(["", "<"]) + path for path in start_up]
    assert judged(earlier, " ".join(beginning + saves)).offence is not None
    last_of_each = {re.sub("[0-9]+", "", path): path for path in saves}
    for path in last_of_each.values():
        assert judged(earlier, " ".join([*beginning, f"<{path}", *saves, "!"])).offence is None


@pytest.mark.costly
def test_a_job_with_many_results_is_judged_in_linear_time():
    paths = [f"out/{number}.pt" for number in range(1, 30_000)]
    judge = judged(" ".join(paths), " ".join(f"-{path}" for path in paths))
    assert judge.suspicion == Offence(paths[-1], is_deletion=True)
