"""Replicates the checkpoints of a training run, and finds the newest one again from any node."""

from __future__ import annotations

import logging
import math
import os
import shutil
import time
from concurrent.futures import Future
from contextlib import AbstractContextManager
from dataclasses import replace
from glob import escape
from pathlib import Path
from typing import Any

from spore import api
from spore.connection import Location, ask, pause
from spore.hooks import shares
from spore.hooks.ranks import Ranks
from spore.portable.file_locks import locked
from spore.safety import wait_or_give_up
from spore.values import JsonObject

CAUGHT_UP_SECONDS = 60.0  # an agent with a longer uptime has caught up with its peers
SETTLE_SECONDS = 2.0  # a newer agent has caught up once its catalog is unchanged for this long
CONTACT_SECONDS = 60.0  # timeout for the first peer, and for each step of catching up
FETCHES_MAX = 30  # attempts, SETTLE_SECONDS apart; the cluster declares a node dead well within that time
STALL_SECONDS = 30.0  # a wait without progress is logged after this long, and then as often
NOT_CAUGHT_UP = "the agent has not caught up with the other nodes"

LOGGER = logging.getLogger("spore")


class Run:
    """Stores checkpoints as `checkpoint/checkpoints/<run>/<file name>`. Every rank must make the same calls.

    With `wait`, training resumes once that many other stores have the checkpoint, or after `timeout` seconds. A failure
    is logged and training continues. With `required`, a failure is raised on every rank, and the wait also covers nodes
    that are down or full.

    After each save, `saved` is the artifact (None if it was not accepted), and `fits_bytes` is how many more bytes this
    node could upload within a preemption notice.
    """

    pattern = "*"  # matches the names of checkpoints

    def __init__(
        self,
        run: str,
        *,
        wait: int = 0,
        timeout: float | None = 600.0,
        required: bool = False,
        kind: str = "checkpoint",
        directory: Location | None = None,
    ) -> None:
        if not isinstance(run, str) or {"", ".", ".."} & {*run.split("/")}:  # type: ignore[redundant-expr]
            raise api.Refused(
                f"{run!r} is not a valid run name; use one that is the same on every machine, like 'run7'"
            )
        self.run, self.wait, self.timeout, self.required = run, wait, timeout, required
        self.kind, self.directory = kind, directory
        self.saved: api.Saved | None = None
        self.fits_bytes: int | None = None

    def check(self) -> None:
        """Fail early if every save would fail, because no agent is running or this user may not use it."""
        ranks = Ranks()
        self.fits_bytes = ranks.now(lambda: ranks.first(lambda: api.status(directory=self.directory).fits_bytes))

    def after_save(self, path: Location) -> api.Saved | None:
        """Store the file or directory that `torch.save`, `torch.distributed.checkpoint.save` or the like just wrote."""
        ranks, whole = Ranks(), Path(os.path.abspath(path))
        return ranks.now(lambda: self._store(ranks, whole))

    def after_async_save(self, saving: Any, path: Location) -> Future[api.Saved | None]:
        """Store a directory in the background when `saving`, from `torch.distributed.checkpoint.async_save`, completes.

        Wait for the result before saving into the same directory again, and before the job exits.
        """
        ranks, whole = Ranks(), Path(os.path.abspath(path))
        # An `AsyncSaveResponse` has two futures (torch/distributed/checkpoint/state_dict_saver.py).
        written = getattr(saving, "upload_completion", saving)

        def is_written() -> None:
            try:
                written.result()
            except BaseException as error:  # `CheckpointException` does not derive from `Exception`
                raise api.SporeError(f"{whole} was not saved: {error}", code="checkpoint_incomplete") from error

        def work() -> api.Saved | None:
            ranks.each(is_written)
            return self._store(ranks, whole)

        return ranks.later(work)

    def resume(self, cache: Location | None = None, *, whole: bool = False) -> str | None:
        """Download the run's newest checkpoint and return its path, or None if the run has no checkpoint yet.

        It stays in `cache` (default ~/.cache/spore) until a newer one is downloaded. Every host needs an agent. Of a
        checkpoint that several hosts saved, a host gets only what its ranks load, unless `whole` is set or the world
        size has changed.
        """
        ranks = Ranks()
        below = Path(cache or Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "spore"))

        def attempt() -> str | None:
            newest = ranks.first(self._newest)
            if newest is None:
                return None
            spread = ranks.first(lambda: shares.save_of(newest, self.directory))
            return ranks.each(lambda: self._fetched(newest, spread, below, ranks, whole))[ranks.rank]

        def work() -> str | None:
            """Retry, because a node that has just died counts as a holder for a few more seconds.

            The limit is a count and not a time, so that all ranks make the same number of attempts.
            """
            for failures in range(FETCHES_MAX - 1):
                try:
                    return attempt()
                except api.OutOfReach as error:
                    if not (failures or ranks.rank):
                        LOGGER.warning("spore: retrying the checkpoint download, as no holder is reachable: %s", error)
                pause(SETTLE_SECONDS)
            return attempt()

        return ranks.now(work)

    def _store(self, ranks: Ranks, path: Path, alias: str = "") -> api.Saved | None:
        try:
            self.saved = None
            name = ranks.first(lambda: f"checkpoints/{self.run}/{alias or path.name}")
            saved = shares.store(ranks, path, f"{self.kind}/{name}", lambda: self._put(path, name), self.directory)
            self.saved = saved
            self.fits_bytes = ranks.first(lambda: self._check_upload_time(saved))
            if self.wait:
                self.saved = ranks.first(lambda: self._waited_for(saved))
        except (api.SporeError, OSError) as error:
            if self.required:
                raise
            if not ranks.rank:
                LOGGER.error("spore: %s is not safe, but training continues: %s", path, error)
        return self.saved

    def _put(self, path: Path, name: str) -> api.Saved:
        """Store a checkpoint. Passing `wait=` here would make the agents keep all its copies after newer ones exist."""
        saved = api.put(path, kind=self.kind, name=name, rotated=True, directory=self.directory)
        if saved.name != f"{self.kind}/{name}":
            raise api.Refused(f"resume() would not find {saved.name}; use a kind whose namespace is cluster")
        return saved

    def _waited_for(self, saved: api.Saved) -> api.Saved:
        """Wait for replicas. Unless `required`, stop early if too few nodes are up, so that the GPUs do not idle."""
        wait = api.wait if self.required else wait_or_give_up
        wait(saved, self.wait, timeout=self.timeout, progress=_StallLog(), directory=self.directory)
        return replace(saved, copies=api.where(saved, directory=self.directory).copies)

    def _check_upload_time(self, saved: api.Saved) -> int | None:
        """Return how many bytes this node can upload within a preemption notice, and warn if a checkpoint has more."""
        status = api.status(directory=self.directory)
        if status.fits_bytes is None or self.wait:
            return status.fits_bytes
        budget_bytes = status.fits_bytes + status.facts["survival"]["lost_bytes"]
        if budget_bytes >= saved.size:
            return status.fits_bytes
        save = shares.save_of(saved, self.directory)  # each host of a multi-host save uploads only its share
        if save is None or budget_bytes < saved.size / save["hosts"]:
            LOGGER.warning(
                "spore: %s has %d bytes, more than this node can upload within a preemption notice; wait=1 pauses "
                "training until another node has it",
                *(saved.name, saved.size),
            )
        return status.fits_bytes

    def _newest(self) -> api.Artifact | None:
        caught_up = self._catch_up()
        glob = f"{escape(f'{self.kind}/checkpoints/{self.run}')}/{self.pattern}"
        newest = api.newest(glob, directory=self.directory)
        if newest is None and not caught_up:
            raise api.TimedOut(
                f"{NOT_CAUGHT_UP}, so it cannot tell whether {self.run} has a checkpoint; see `spore peers`"
            )
        if newest is None:
            return None
        doubt = self._skipped(glob, newest) if caught_up else NOT_CAUGHT_UP
        if doubt:
            LOGGER.warning("spore: resuming from %s, which may not be the newest: %s", newest.name, doubt)
        return self._resumable(glob, newest)

    def _resumable(self, glob: str, newest: api.Artifact) -> api.Artifact:
        """Return the checkpoint to resume from. A framework that also saves other kinds of files overrides this."""
        return newest

    def _skipped(self, glob: str, newest: api.Artifact) -> str:
        """Describe a later checkpoint that was skipped because its holders are lost or down, or return ""."""
        later = []
        for each in api.ls(glob.rstrip("/"), directory=self.directory):
            is_side_copy = "~" in each.name.rpartition("/")[2]  # as NAME~incomplete, or the loser of a conflict
            has_same_suffix = Path(each.name).suffix == Path(newest.name).suffix  # unlike a log beside the checkpoints
            is_checkpoint = each.folder == newest.folder and (each.folder or has_same_suffix) and not is_side_copy
            if is_checkpoint and (each.modified_at or 0) > (newest.modified_at or math.inf):
                later.append(each)
        return f"{later[-1].name} is later, but its holders are lost or down; see `spore where`" if later else ""

    def _catch_up(self) -> bool:
        """Wait until the agent has received the cluster's list of artifacts, and return whether it has.

        A new node knows no checkpoints at first, so training would restart from step 0 and supersede the real ones.
        """
        deadline = time.monotonic() + CONTACT_SECONDS
        previous_state = None
        while True:
            status = api.status(directory=self.directory)
            is_alone = status.nodes_alive == 1
            if is_alone and not any(peer["state"] == "down" for peer in ask(self.directory, "peers")):
                return True  # the cluster has no other node

            is_behind = status.facts["catching_up"]
            is_in_sync = not (is_alone or is_behind)
            state = (is_alone, is_behind, status.facts["artifacts"], status.facts["bytes"])
            is_long_up = previous_state is None and status.facts["uptime_seconds"] > CAUGHT_UP_SECONDS
            if is_in_sync and (state == previous_state or is_long_up):
                return True
            if is_behind and state != previous_state:  # a long backlog takes minutes
                deadline = time.monotonic() + CONTACT_SECONDS
            elif time.monotonic() > deadline:
                return is_in_sync
            previous_state = state
            pause(SETTLE_SECONDS)

    def _fetched(self, newest: api.Artifact, spread: JsonObject | None, cache: Path, ranks: Ranks, whole: bool) -> str:
        """Download into a directory named by the digest. An existing one is complete, so each host downloads once."""
        folder = cache.expanduser().absolute() / self.run.replace("/", "%2F")
        version = folder / newest.digest[:16]
        path = version / newest.name.rpartition("/")[2]
        with lock_folder(folder):
            if spread:
                path = shares.fetch(spread, ranks, whole, version, self.directory)
            elif not path.exists():
                api.get(newest, path, version=newest.digest, directory=self.directory)
            for older in set(folder.glob("[0-9a-f]" * 16)) - {version}:
                shutil.rmtree(older, ignore_errors=True)
        return str(path)


class _StallLog:
    """A progress callback that logs why a wait makes no progress."""

    def __init__(self) -> None:
        self._bytes_done = 0
        self._since = time.monotonic()

    def __call__(self, progress: api.Progress) -> None:
        now = time.monotonic()
        if progress.bytes_done != self._bytes_done:
            self._bytes_done = progress.bytes_done
            self._since = now
        elif now - self._since >= STALL_SECONDS:
            LOGGER.warning("spore: still waiting for %s: %s", progress.name, progress.why or "see `spore status`")
            self._since = now


def lock_folder(folder: Path) -> AbstractContextManager[None]:
    """Hold an exclusive lock on a directory, across processes."""
    folder.mkdir(parents=True, exist_ok=True)
    return locked(folder / ".lock", 0o666)  # NFS cannot lock the directory itself
