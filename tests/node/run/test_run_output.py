"""Tests how `spore run` forwards and records a command's output, with real processes and terminals but no agent."""

import itertools
import os
import pty
import random
import select
import signal
import subprocess
import sys
import termios
import time
import tty
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil
import pytest

from node.run.command.output.capture import Report
from node.run.command.output.follower import Follower
from node.run.command.output.recorder import BURST_CHARACTERS, Backlog, _PendingOutput
from node.run.command.output.relay import KEPT_BYTES_MAX, Channel, Kept
from node.run.command.output.transcript import LINE_CHARACTERS_MAX, ROWS_MAX, Transcript
from protocol.streams import output
from storage.segments.text import TextSegment, decode, encode, harmless
from tests.support.paths import ROOT

SUPERVISE = """
import os, sys
from node.run.command.output.recorder import Recorder, Target
from node.run.command.supervisor import Supervisor
supervisor = Supervisor(None, print)
with supervisor.signals_blocked():
    recorder = Recorder(Target("/dev/null/no-agent", "run", "0" * 8, 0, 1), supervisor.agents, print)
ending = supervisor.run(sys.argv[1:], os.environ, lambda: None, recorder.outputs)
recorder.await_reader()
sys.exit(ending.code)
"""
PYTHON = [sys.executable, "-S", "-c"]
SUPERVISED = [*PYTHON, SUPERVISE]
PIPES = {"cwd": ROOT, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "start_new_session": True}
SECONDS_MAX = 30


@pytest.mark.costly
def test_every_byte_reaches_its_own_output_without_an_agent() -> None:
    program = "import random, sys; r = random.Random(1); "
    program += "[(sys.stdout, sys.stderr)[n % 2].buffer.write(r.randbytes(n * 1000)) for n in range(120)]"
    ran = subprocess.run([*SUPERVISED, *PYTHON, program], **PIPES, check=True)
    seeded = random.Random(1)
    chunks = [seeded.randbytes(n * 1000) for n in range(120)]
    assert (ran.stdout, ran.stderr) == (b"".join(chunks[::2]), b"".join(chunks[1::2]))


@pytest.mark.costly
def test_outputs_to_one_file_keep_their_order_and_are_complete_at_the_exit(tmp_path: Path) -> None:
    script = "for n in $(seq 500); do echo $n; echo $n >&2; done; echo last >&2; sleep 60 & echo $! >$0"
    with (tmp_path / "log").open("wb") as log:
        words = [*SUPERVISED, "sh", "-c", script, tmp_path / "pid"]
        subprocess.run(words, cwd=ROOT, stdout=log, stderr=log, check=True, start_new_session=True)
    os.kill(int((tmp_path / "pid").read_text()), signal.SIGKILL)  # it has kept the outputs, and not delayed the exit
    assert (tmp_path / "log").read_text().startswith("".join(f"{n}\n{n}\n" for n in range(1, 501)) + "last\n")


RECORD = """
import os, sys
from node.run.messages import say
from node.run.command.output.recorder import Recorder, Sender, Target
from node.run.command.supervisor import Supervisor
record = open(sys.argv[1], "w", buffering=1)
Sender.send = lambda self, text, unfinished, ended: record.write(text)
exec(sys.argv[2])
supervisor = Supervisor(None, say)
with supervisor.signals_blocked():
    recorder = Recorder(Target("", "run", "0" * 8, 0, 1), supervisor.agents, say)
say("a message")
ending = supervisor.run(sys.argv[3:], os.environ, lambda: None, recorder.outputs)
recorder.await_agent()
recorder.await_reader()
sys.exit(ending.code)
"""
USES_FILE = "import os; os.write(1, b'one\\n'); os.fsync(1); os.lseek(2, 0, os.SEEK_CUR); os.write(2, b'two\\n')"


def recorded(tmp_path: Path, redirection: str, prepare: str = "") -> str:
    words = [sys.executable, "-c", RECORD, tmp_path / "record", prepare, *PYTHON, USES_FILE]
    env = os.environ | {"LOG": str(tmp_path / "log")}
    subprocess.run(["sh", "-c", f'exec "$@" {redirection}', "sh", *words], env=env, check=True, **PIPES)
    return (tmp_path / "record").read_text()


@pytest.mark.costly
@pytest.mark.parametrize("redirection", [">$LOG 2>&1", ">>$LOG 2>>$LOG", ">>$LOG 2>$LOG.2", "1<>$LOG 2>&1"])
def test_a_file_stays_a_file_and_only_the_commands_part_is_recorded(tmp_path: Path, redirection: str) -> None:
    (tmp_path / "log").write_text("an earlier job\n" * 10)
    assert recorded(tmp_path, redirection) == "one\ntwo\n"


@pytest.mark.costly
def test_a_file_that_cannot_be_read_is_reported_once(tmp_path: Path) -> None:
    refuse = "real = os.open; os.open = lambda path, *rest: real(str(path).replace('/proc/self/fd', '/missing'), *rest)"
    assert recorded(tmp_path, ">$LOG 2>$LOG.2", refuse) == ""
    assert (tmp_path / "log").read_text() == "one\n"
    assert (tmp_path / "log.2").read_text().count("its file cannot be read") == 1


@pytest.mark.parametrize("mode", ["ab", "wb"])
def test_a_followed_file_may_be_truncated_and_a_flood_is_not_read(tmp_path: Path, mode: str) -> None:
    with (tmp_path / "log").open(mode, buffering=0) as log:
        follower = Follower(log.fileno(), is_stderr=False)
        log.write(b"x" * 3 * KEPT_BYTES_MAX)
        assert follower.read() == (2 * KEPT_BYTES_MAX, b"x" * KEPT_BYTES_MAX)
        for line in (b"short\n", b"longer than before\n"):
            log.truncate(0)
            log.write(line)
            skipped_bytes, content = follower.read()
            assert (skipped_bytes, content.lstrip(b"\0")) == (0, line)
        assert follower.read() == (0, b"")
        follower.close()


@pytest.mark.parametrize("reads_before", range(6))
def test_no_later_output_is_missed_if_a_file_is_truncated_while_it_is_read(tmp_path, monkeypatch, reads_before) -> None:
    with (tmp_path / "log").open("ab", buffering=0) as log:
        follower = Follower(log.fileno(), is_stderr=False)
        log.write(b"old\n" * 100)
        follower.read()
        log.write(b"more\n")
        pread, reads = os.pread, itertools.count()

        def truncating(*arguments):
            if next(reads) == reads_before:
                log.truncate(0)
            return pread(*arguments)

        with monkeypatch.context() as patch:
            patch.setattr(os, "pread", truncating)
            follower.read()
        log.truncate(0)  # in case there were fewer reads
        log.write(b"new\n" * 200)
        assert follower.read() == (0, b"new\n" * 200)
        follower.close()


def relay_of(process: subprocess.Popen[bytes]) -> psutil.Process:
    (relay,) = (each for each in psutil.Process(process.pid).children() if "relay.py" in " ".join(each.cmdline()))
    return relay


@pytest.mark.costly
def test_the_command_can_print_after_spore_run_was_killed() -> None:
    script = 'trap "sleep 0.2; seq 300000; exit" TERM; echo ready; while :; do sleep 0.05; done'
    with subprocess.Popen([*SUPERVISED, "sh", "-c", script], **PIPES) as process:
        assert process.stdout.readline() == b"ready\n"
        relay_of(process).terminate()  # as a scheduler signals all processes of a job
        process.kill()
        assert process.stdout.read().endswith(b"\n300000\n")


@pytest.mark.costly
def test_a_killed_relay_is_replaced() -> None:
    words = [*SUPERVISED, "sh", "-c", "echo ready; read line; seq 300000"]
    with subprocess.Popen(words, stdin=subprocess.PIPE, **PIPES) as process:
        assert process.stdout.readline() == b"ready\n"
        relay_of(process).kill()
        printed = process.communicate(b"\n", SECONDS_MAX)[0]
    assert (process.returncode, printed.count(b"\n")) == (0, 300_000)


@pytest.mark.costly
@pytest.mark.parametrize("fault", ["sys.executable = '/missing'", "relay.__file__ = '/missing'"])
def test_the_supervisor_forwards_if_the_relay_cannot_be_restarted(fault: str) -> None:
    script = SUPERVISE.replace("ending =", f"from node.run.command.output import relay\n{fault}\nending =")
    words = [*PYTHON, script, "sh", "-c", "echo ready; read line; seq 500000; echo last >&2"]
    with subprocess.Popen(words, stdin=subprocess.PIPE, **PIPES) as process:
        try:
            assert process.stdout.readline() == b"ready\n"
            relay_of(process).kill()
            printed, errors = process.communicate(b"\n", SECONDS_MAX)
        finally:
            process.kill()
    assert (process.returncode, printed.count(b"\n"), errors) == (0, 500_000, b"last\n")


@pytest.mark.costly
def test_a_command_whose_reader_has_left_gets_sigpipe() -> None:
    with subprocess.Popen([*SUPERVISED, "yes"], **PIPES) as process:
        process.stdout.readline()
        process.stdout.close()
        assert process.wait(SECONDS_MAX) == 128 + signal.SIGPIPE


class Screen:
    """The user's side of a terminal."""

    def __init__(self, master: int) -> None:
        self.master = master
        self._unread = b""

    def type(self, keys: bytes) -> None:
        os.write(self.master, keys)

    def shows(self, text: bytes) -> None:
        until = time.monotonic() + SECONDS_MAX
        while text not in self._unread:
            assert select.select([self.master], [], [], max(0, until - time.monotonic()))[0], self._unread
            self._unread += os.read(self.master, 4096)
        self._unread = self._unread.partition(text)[2]


@contextmanager
def in_a_shell(tmp_path: Path, program: str) -> Iterator[Screen]:
    """Run a Python program under the supervisor, from an interactive shell."""
    (tmp_path / "program.py").write_text(program)
    master, slave = pty.openpty()
    termios.tcsetwinsize(master, (30, 90))
    env = os.environ | {"PS1": "$ ", "TERM": "xterm", "SUPERVISE": SUPERVISE, "HISTFILE": "/dev/null"}
    words = ["setsid", "--ctty", "bash", "--norc", "-i"]
    with subprocess.Popen(words, cwd=ROOT, env=env, stdin=slave, stdout=slave, stderr=slave) as shell:
        screen = Screen(master)
        screen.type(f'{sys.executable} -S -c "$SUPERVISE" {sys.executable} -S {tmp_path}/program.py\n'.encode())
        try:
            yield screen
        finally:
            for process in (*psutil.Process(shell.pid).children(recursive=True), shell):
                with suppress(psutil.NoSuchProcess):
                    process.kill()
            os.close(master)
            os.close(slave)


INTERACTIVE = """
import os, signal, sys, time
def show(*_):
    os.write(1, b"size %dx%d\\n" % tuple(os.get_terminal_size(1)))
signal.signal(signal.SIGWINCH, show)
print("terminals", sys.stdin.isatty(), sys.stdout.isatty(), sys.stderr.isatty())
show()
import pdb; pdb.Pdb(nosigint=True).set_trace()
signal.signal(signal.SIGCONT, lambda *_: os.write(1, b"continued\\n"))
try:
    print("sleeping")
    while True:
        time.sleep(0.01)
except KeyboardInterrupt:
    sys.exit(7)
"""


@pytest.mark.costly
def test_the_command_keeps_its_terminal_with_size_debugger_and_job_control(tmp_path: Path) -> None:
    with in_a_shell(tmp_path, INTERACTIVE) as screen:
        screen.shows(b"terminals True True True\r\nsize 90x30\r\n")
        screen.shows(b"(Pdb) ")
        screen.type(b"p 6 * 7\n")
        screen.shows(b"42")
        screen.shows(b"(Pdb) ")
        screen.type(b"c\n")
        screen.shows(b"sleeping")
        termios.tcsetwinsize(screen.master, (40, 120))
        screen.shows(b"size 120x40")
        screen.type(b"\x1a")
        screen.shows(b"Stopped")
        screen.type(b"fg\n")
        screen.shows(b"continued")
        screen.type(b"\x03")
        screen.shows(b"$ ")
        screen.type(b"echo code $?\n")
        screen.shows(b"code 7")


def test_a_terminal_in_raw_mode_gets_earlier_lines_unchanged() -> None:
    screen, terminal = os.openpty()
    source, sink = os.openpty()
    tty.setraw(sink)
    channel = Channel(0, source, terminal, os.ttyname(sink), os.getpgrp(), Kept())
    os.write(sink, b"42\n")
    tty.setraw(terminal)  # as the debugger of Python 3.15 does for each prompt
    channel.step(60_000)
    shown = b""
    while not shown.endswith(b"\n"):
        shown += os.read(screen, 10)
    for fd in (screen, terminal, source, sink):
        os.close(fd)
    assert shown == b"42\n"  # a full-screen program's line feeds look the same


FULL_SCREEN = """
import os, termios, tty
for name, keys in ((b"curses", lambda: 0), (b"pager", lambda: os.open(os.ttyname(2), os.O_RDONLY))):
    modes, fd = termios.tcgetattr(1), keys()
    tty.setcbreak(1)
    os.write(1, name + b" waits\\n")
    key = os.read(fd, 1)
    termios.tcsetattr(1, termios.TCSANOW, modes)
    os.write(1, name + b" got " + key + b"\\n")
    input()
"""


def test_a_program_that_sets_modes_or_reads_keys_through_its_output_works(tmp_path: Path) -> None:
    with in_a_shell(tmp_path, FULL_SCREEN) as screen:
        for name in (b"curses", b"pager"):
            screen.shows(name + b" waits")
            screen.type(b"q")
            screen.shows(name + b" got q\r\n")
            screen.type(b"\n")


def transcribed(chunks: list[bytes]) -> str:
    transcript = Transcript()
    return "".join(map(transcript.feed, chunks)) + transcript.flush()


@pytest.mark.parametrize(
    ("chunks", "text"),
    [
        ([b"one\r\n\ntwo"], "one\n\ntwo\n"),
        ([b"\r%d%%" % n for n in range(101)] + [b"\ndone\n"], "100%\ndone\n"),
        ([b"\r 50%", b"\r    \rloss 3\n", b"\r 60%"], "loss 3\n 60%\n"),
        ([b"1/9", b"\b\b\b\r2/9", b"\b\b\b3/9"], "3/9\n"),
        ([b"\x1b[3", b"1mred\x1b[0m \x1b]0;title\x07\x1b]8;;url\x1b", b"\\link\x1b(B\n"], "red link\n"),
        ([b"\xe2\x82", b"\xac \xff\x00\x07\xc2\x9b\xe2\x80\xae<b>\n"], "\u20ac \ufffd<b>\n"),
        ([b"\router\n\rinner 0\x1b[A"] + [b"\n\rinner %d\x1b[A" % n for n in range(99)], "outer\ninner 98\n"),
    ],
    ids=["lines", "a bar", "a line above a bar", "backspaces", "escapes", "bad bytes", "nested bars"],
)
def test_a_transcript_has_the_last_state_of_each_line(chunks: list[bytes], text: str) -> None:
    assert transcribed(chunks) == text


def test_a_display_of_several_lines_does_not_fill_the_transcript() -> None:
    frames = [b"\r\x1b[2K\x1b[1A\x1b[2K\x1b[1A\x1b[2Ka %d\nb %d\nc %d" % (n, n, n) for n in range(1000)]
    text = transcribed([b"before\na\nb\nc", *frames, b"\n", *[b"after\n"] * 5])
    assert text == "before\na\nb\na 999\nb 999\nc 999\n" + "after\n" * 5


@pytest.mark.costly
def test_any_bytes_give_harmless_text_in_bounded_memory() -> None:
    pieces = [b"\x1b", b"[", b"]", b"A", b"B", b"9", b"2K", b"\r", b"\n", b"\b", b"\x07", b"\xc2", b"\x9b", b"x" * 3000]
    for seed in range(200):
        seeded, transcript = random.Random(seed), Transcript()
        for _ in range(30):
            text = transcript.feed(b"".join(seeded.choices(pieces, k=seeded.randrange(12))))
            assert harmless(text + transcript.unfinished) == text + transcript.unfinished, seed
            assert text[-1:] in ("", "\n"), seed
            assert len(transcript.unfinished) <= (ROWS_MAX + 1) * LINE_CHARACTERS_MAX, seed


def test_a_flood_keeps_its_newest_lines_and_says_how_much_is_missing() -> None:
    backlog = Backlog()
    backlog.add("123456789\n" * BURST_CHARACTERS + "last\n")
    skipped = 10 * BURST_CHARACTERS - 10
    assert backlog.take(20) == f"spore: {skipped:,} bytes of output are left out here\n123456789\nlast\n"
    assert backlog.take(20) == ""
    backlog.add("one\ntwo\n")
    backlog.skip(100)
    backlog.add("last\n")
    assert backlog.take(20) == "spore: 108 bytes of output are left out here\nlast\n"


def test_a_damaged_segment_is_refused_and_a_hostile_one_is_harmless() -> None:
    content = encode(TextSegment(5, "a\x1b[2Jb\n", "\x07c"), "nonce")
    assert decode(content) == TextSegment(5, "a[2Jb\n", "c")
    for seed in range(300):
        seeded = random.Random(seed)
        at = seeded.randrange(len(content))
        with suppress(ValueError):
            assert decode(content[:at] + seeded.randbytes(seeded.randrange(3)) + content[at + 1 :]).start == 5
    with pytest.raises(ValueError, match="too large"):
        decode(encode(TextSegment(0, "x" * (9 << 20)), ""))


@pytest.mark.costly
@pytest.mark.parametrize("batch_bytes", [1, 100, 32 << 10, 1 << 20])
def test_a_long_session_has_few_segments_and_sends_each_byte_a_few_times(batch_bytes: int) -> None:
    shapes: list[output.SegmentShape] = []
    sent_bytes = 0
    for _ in range(20_000):
        absorbed, level = output.merge_plan(shapes, is_last=False)
        staying = shapes[: len(shapes) - absorbed]
        size_bytes = batch_bytes + sum(shape.size_bytes for shape in shapes[len(staying) :])
        shapes = [*staying, output.SegmentShape(size_bytes, level)]
        sizes = [shape.size_bytes for shape in shapes]
        surplus = output.surplus_count(sizes)
        del shapes[:surplus]
        sent_bytes += size_bytes
        assert len(shapes) <= 40
        assert sum(sizes[surplus:]) <= output.SESSION_BYTES_MAX
    assert sent_bytes <= 6 * 20_000 * batch_bytes


def test_the_values_of_secret_variables_are_masked_however_they_are_read(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HF_TOKEN", "hf_made_up")
    monkeypatch.setenv("DEPLOY_KEY", "first-line\nsecond-line")
    monkeypatch.setenv("DATABASE_URL", "postgres://me:made-up-too@db/runs")
    monkeypatch.setenv("USE_AUTH", "1")
    monkeypatch.setenv("TOKENIZER", "bert-base")
    pending = _PendingOutput()
    chunks = [b"1 bert-base hf_ma", b"de_up\nfirst-line\r\nsecond-line\n", b"me:made-up-too@db"]
    pending.add(Report(False, 0, [(0, chunk) for chunk in chunks]))
    assert pending.unfinished()[0] == "me:***@db"
    pending.finish_lines()
    assert pending.backlog.take(1000) == "1 bert-base ***\n***\n***\nme:***@db\n"
