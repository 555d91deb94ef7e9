"""Sends the command's output to the agent, at a bounded rate. No failure here affects the command."""

import os
import secrets
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from node.base.host.batching import BATCH_SECONDS, until_batch
from node.base.host.deadlines import seconds_until
from node.base.ipc.client import Client
from node.base.ipc.errors import CommandError
from node.run.command.output.capture import Capture, Report
from node.run.command.output.transcript import Transcript
from node.run.command.redaction import SecretValues
from protocol.errors import Code

BATCHES_PER_SECOND = 8.0  # for a job's other hosts and ranks together: each costs the fleet about 40 ms of CPU time
REDRAW_SECONDS = 10.0  # between batches in which only a progress bar has changed
KEEPALIVE_SECONDS = 60.0
# A command that floods its output must not fill the uplink.
BURST_CHARACTERS = 1 << 20
CHARACTERS_PER_SECOND = 32 << 10
LAST_CHARACTERS = 256 << 10  # the last batch may always have this many, because it has the traceback
# JSON takes up to 12 bytes for each character, and a request has 64 KiB.
REQUEST_CHARACTERS = 4_000
UNFINISHED_CHARACTERS = 1_000
ANSWER_SECONDS = 30.0
RETRY_SECONDS = 0.25  # between attempts to send the last batch
DRAIN_POLL_SECONDS = 0.005
DRAIN_SECONDS = 1.0  # that the last flush of the run's files waits for the relay
COPIES_SECONDS = 3.0  # after the command's end, for the output to get its copies
SLOW_READER_SECONDS = 60.0  # at the exit, because a container or a job ends the relay too
_FINAL_ERRORS = (Code.PERMISSION_DENIED, Code.INVALID_NAME)


@dataclass(frozen=True, slots=True)
class Target:
    """Where a host's output goes. `writers` counts the `spore run` processes of the whole job."""

    directory: str
    run: str
    attempt: str
    host: int
    writers: int
    others_files: Sequence[str] = ()  # the host's first `spore run` records these, with all ranks' output in them


class Backlog:
    """The lines that the agent does not have yet. If there are too many, a note replaces the oldest."""

    def __init__(self) -> None:
        self._text = ""
        self._skipped_bytes = 0

    def add(self, text: str) -> None:
        """Append finished lines. Beyond the limit, the oldest are dropped and counted."""
        self._text += text
        self._trim(BURST_CHARACTERS)

    def skip(self, size_bytes: int) -> None:
        """Note a gap after the present text. That text is dropped too, so that one note covers both."""
        self._trim(0)
        self._skipped_bytes += size_bytes

    def _trim(self, characters: int) -> None:
        """Drop the oldest text so that at most `characters` remain, at the end of a line if possible.

        This bounds the memory and the upload of a command that floods its output. The newest text stays, because it
        shows why a command failed.
        """
        if len(self._text) <= characters:
            return
        first = len(self._text) - characters
        next_line = self._text.find("\n", first - 1, -1) + 1
        cut = next_line or first
        self._skipped_bytes += len(self._text[:cut].encode())
        self._text = self._text[cut:]

    def take(self, characters: int) -> str:
        """Return and forget the newest `characters` of text, after a note of how much was dropped, if any.

        The sender passes its allowance, so that output never fills the uplink. The note shows the gap to a reader of
        `spore logs`.
        """
        self._trim(characters)
        note = f"spore: {self._skipped_bytes:,} bytes of output are left out here\n" if self._skipped_bytes else ""
        text = note + self._text
        self._text = ""
        self._skipped_bytes = 0
        return text


class _PendingOutput:
    """The output between the thread that collects it and the thread that sends it. Hold `lock` for each call.

    The values of secret variables are masked in whole lines, because a value may span two reads.
    """

    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.backlog = Backlog()
        self._transcripts: defaultdict[int, Transcript] = defaultdict(Transcript)  # by channel
        self._secrets = SecretValues(os.environ)

    def add(self, report: Report) -> None:
        """Turn captured bytes into lines for the backlog. A gap first ends the unfinished lines."""
        if report.skipped_bytes:
            self.finish_lines()
            self.backlog.skip(report.skipped_bytes)
        finished = [self._transcripts[channel].feed(chunk) for channel, chunk in report.chunks]
        self.backlog.add(self._secrets.mask("".join(finished)))

    def finish_lines(self) -> None:
        """Move the unfinished lines into the backlog, because no output will continue them."""
        lines = "".join(transcript.flush() for transcript in self._transcripts.values())
        self.backlog.add(self._secrets.mask(lines))

    def unfinished(self) -> tuple[str, bool]:
        """Return the unfinished lines of all channels, and whether all of them are progress bars."""
        transcripts = [each for each in self._transcripts.values() if each.unfinished]
        text = self._secrets.mask("\n".join(each.unfinished for each in transcripts))
        return text[-UNFINISHED_CHARACTERS:], all(each.was_redrawn for each in transcripts)


class Sender:
    """Sends one process's output to the agent. Each request states its position, so a repeated one is stored once."""

    def __init__(self, target: Target, is_first: bool, say: Callable[[str], None]) -> None:
        self._target = target
        self._is_first = is_first
        self._say = say
        self._writer = secrets.token_hex(8)
        self._position = 0  # the characters that the agent has confirmed

    def send(self, text: str, unfinished: str, ended: bool) -> None:
        """Send a batch in requests of bounded size. Raises CommandError and OSError.

        After a failure, the next text must begin with this one. The agent skips the part that it already has.
        """
        target = self._target
        names = {"run": target.run, "host": target.host, "attempt": target.attempt, "writer": self._writer}
        with Client(Path(target.directory), ANSWER_SECONDS) as client:
            start = 0
            while len(text) - start > REQUEST_CHARACTERS:
                limit = start + REQUEST_CHARACTERS
                end = text.rfind("\n", start, limit) + 1 or limit  # whole lines, because ranks share the session
                client.ask("run_output", **names, text=text[start:end], position=self._position + start, more=True)
                start = end
            client.ask(
                "run_output",
                **names,
                text=text[start:],
                position=self._position + start,
                unfinished=unfinished if self._is_first else None,
                ended=ended,
                timeout_seconds=COPIES_SECONDS,
            )
        self._position += len(text)

    def gives_up_after(self, error: Exception) -> bool:
        """Whether no retry can succeed after an error. If so, the host's first rank warns the user.

        The sender then stops, and the command goes on without a stored log. Any other error is retried, because the
        agent may be restarting.
        """
        if not isinstance(error, CommandError) or error.code not in _FINAL_ERRORS:
            return False  # the lease reports an agent that is gone
        if self._is_first:
            self._say(f"warning: the command's output is not kept: {error}")
        return True


class Recorder:
    """Records one command. Create it while the supervisor's signals are blocked, because it starts threads.

    `outputs` has the descriptors for the command; for a file or without a target they are None, and the command
    inherits ours. Only a host's first `spore run` records unfinished lines and ends the session.
    """

    def __init__(
        self, target: Target | None, sessions: set[int], say: Callable[[str], None], is_first: bool = True
    ) -> None:
        self.outputs: tuple[int | None, int | None] = (None, None)
        self.files: Sequence[str] = ()  # identifies the outputs that are regular files
        self._is_first = is_first
        self._pending = _PendingOutput()
        self._last_line = ""
        self._ended_at = 0.0
        self._ended = threading.Event()  # the command has ended
        self._drained = threading.Event()  # and all its output has been forwarded and collected
        self._batch_ready = threading.Event()
        self._sending_thread: threading.Thread | None = None
        if target is None:
            return
        try:
            self._capture = Capture(sessions, say, target.others_files)
        except OSError as error:
            say(f"warning: the command's output is not kept: {error}")
            return
        self.outputs = self._capture.outputs
        self.files = self._capture.files
        self._sending_thread = threading.Thread(
            target=self._send_batches, args=(target, Sender(target, is_first, say)), name="output-sender", daemon=True
        )
        self._sending_thread.start()
        threading.Thread(target=self._collect, name="output-collector", daemon=True).start()

    def end(self, last_line: str = "") -> None:
        """Call this when the command has ended. It waits briefly for the relay, so that our messages come last."""
        if self._sending_thread is None or self._ended.is_set():
            return
        self._last_line = last_line
        self._ended_at = time.monotonic()
        self._capture.close_sinks()
        self._ended.set()
        self._drained.wait(DRAIN_SECONDS)

    def await_agent(self) -> None:
        """Wait until the output has its copies, but only until shortly after the command's end."""
        self.end()
        if self._sending_thread is not None:
            self._sending_thread.join(seconds_until(self._ended_at + COPIES_SECONDS))

    def await_reader(self) -> None:
        """Wait until the relay has forwarded all that the command wrote, and then briefly until that is sent too."""
        self.end()
        if self._sending_thread is None or self._drained.is_set():
            return
        if self._drained.wait(SLOW_READER_SECONDS):
            self._sending_thread.join(COPIES_SECONDS)

    # --- the collector's thread ---

    def _collect(self) -> None:
        """Fetch the output and wake the sender for each batch, until the command has ended and all is drained.

        This has a thread of its own, so that a slow or missing agent does not keep the output from being collected.
        """
        while True:
            now = time.monotonic()
            due_at = now + until_batch(now)
            is_ended = self._capture.wait(self._ended, due_at - now)
            report = self._capture.take(drain=is_ended)
            with self._pending.lock:
                self._pending.add(report)
            if is_ended and report.is_drained:
                break
            if is_ended:
                time.sleep(DRAIN_POLL_SECONDS)
            if time.monotonic() >= due_at:
                self._batch_ready.set()
        self._capture.close()
        self._drained.set()
        self._batch_ready.set()

    # --- the sender's thread ---

    def _send_batches(self, target: Target, sender: Sender) -> None:
        """Send the output in batches until the command has ended. A batch that fails is sent again first.

        An allowance of characters, which refills with time, bounds the rate. A progress bar alone is sent less often.
        The limits keep the log from taking the uplink that the checkpoints need.
        """
        is_first_of_job = self._is_first and target.host == 0
        # Each batch costs the cluster CPU time, so the job's other writers share a fixed rate of batches.
        pause_seconds = 0.0 if is_first_of_job else max(0.0, target.writers / BATCHES_PER_SECOND - BATCH_SECONDS)
        allowance = float(BURST_CHARACTERS)
        sent_at = time.monotonic()
        sent_unfinished = ""
        unsent = ""
        while self._await_batch(pause_seconds):
            idle_seconds = time.monotonic() - sent_at
            available = min(BURST_CHARACTERS, allowance + idle_seconds * CHARACTERS_PER_SECOND)
            with self._pending.lock:
                text = unsent or self._pending.backlog.take(int(available))
                unfinished, is_redrawn = self._pending.unfinished() if self._is_first else ("", True)
            is_unfinished_due = unfinished != sent_unfinished and (not is_redrawn or idle_seconds >= REDRAW_SECONDS)
            if not (text or is_unfinished_due or idle_seconds >= KEEPALIVE_SECONDS):
                continue
            try:
                sender.send(text, unfinished, ended=False)
            except (CommandError, OSError) as error:
                if sender.gives_up_after(error):
                    return
                unsent = text
                continue
            allowance = max(0.0, available - len(text))
            sent_at = time.monotonic()
            sent_unfinished = unfinished
            unsent = ""
        self._send_last(sender, unsent, max(LAST_CHARACTERS, int(allowance)))

    def _await_batch(self, pause_seconds: float) -> bool:
        """Pause, and then wait for the collector's next batch. Returns False once the output has ended instead."""
        if self._drained.wait(pause_seconds):
            return False
        self._batch_ready.wait()
        self._batch_ready.clear()
        return not self._drained.is_set()

    def _send_last(self, sender: Sender, unsent: str, characters: int) -> None:
        """Send the rest of the output. The host's first rank thereby ends the session, even with no text.

        An agent that has died is started again for the last flush, so this keeps trying until the process exits.
        """
        with self._pending.lock:
            self._pending.finish_lines()
            text = unsent + self._pending.backlog.take(characters) + self._last_line
        if not text and not self._is_first:
            return
        while True:
            try:
                sender.send(text, "", ended=self._is_first)
                return
            except (CommandError, OSError) as error:
                if sender.gives_up_after(error):
                    return
            time.sleep(RETRY_SECONDS)
