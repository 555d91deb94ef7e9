"""The checkpoints of one run: each is put when it is whole, and the newest is found again on any node."""

from __future__ import annotations

import fcntl
import logging
import math
import os
import shutil
import time
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from dataclasses import replace
from glob import escape
from pathlib import Path
from typing import Any

from spore import api
from spore.connection import Location, ask, pause
from spore.hooks.ranks import Ranks

YOUNG_SECONDS = 60.0  # an agent that runs for longer has heard what the others have
STILL_SECONDS = 2.0  # a younger one has when it has learnt nothing for so long
CONTACT_SECONDS = 60.0  # for a first peer, and for the next of what that has to tell
FETCHES_MAX = 30  # STILL_SECONDS apart: the fleet agrees that a machine is dead within a part of that
UNHEARD = "the agent has not heard what the other nodes have"

LOGGER = logging.getLogger("spore")


class Run:
    """Keeps checkpoints as `checkpoint/checkpoints/<run>/<their name>`. In a distributed job every rank calls.

    With `wait`, training goes on once so many other stores have a checkpoint, or after `timeout` seconds. What fails is
    logged and training goes on, unless safety is `required`: then it is raised, on every rank, and nodes that are away
    or full are waited for, too.

    After each save, `saved` is the artifact (None if it was not accepted), and `fits_bytes` is as in `spore.status()`.
    """

    pattern = "*"  # of the names of checkpoints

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
            raise api.Refused(f"{run!r} is no name for a run; give one that stays the same on every machine, as 'run7'")
        self.run, self.wait, self.timeout, self.required = run, wait, timeout, required
        self.kind, self.directory = kind, directory
        self.saved: api.Saved | None = None
        self.fits_bytes: int | None = None

    def check(self) -> None:
        """Raise now what would make every save fail: no agent, no permission."""
        ranks = Ranks()
        self.fits_bytes = ranks.now(lambda: ranks.first(lambda: api.status(directory=self.directory).fits_bytes))

    def after_save(self, path: Location) -> api.Saved | None:
        """Keep the file or folder that was just saved, as by `torch.save` or `torch.distributed.checkpoint.save`."""
        ranks, whole = Ranks(), Path(os.path.abspath(path))
        return ranks.now(lambda: self._keep(ranks, whole))

    def after_async_save(self, saving: Any, path: Location) -> Future[api.Saved | None]:
        """Keep a folder once `saving`, which `torch.distributed.checkpoint.async_save` returned, is done. Training goes
        on meanwhile. Wait for the result before saving into the same folder again, and before the job ends."""
        ranks, whole = Ranks(), Path(os.path.abspath(path))
        # An `AsyncSaveResponse` has two futures (torch/distributed/checkpoint/state_dict_saver.py).
        written = getattr(saving, "upload_completion", saving)

        def is_written() -> None:
            try:
                written.result()
            except BaseException as error:  # a `CheckpointException` is no `Exception`
                raise api.SporeError(f"{whole} was not saved: {error}", code="checkpoint_incomplete") from error

        def work() -> api.Saved | None:
            ranks.each(is_written)
            return self._keep(ranks, whole)

        return ranks.later(work)

    def resume(self, cache: Location | None = None) -> str | None:
        """The path of the run's newest checkpoint, fetched from wherever it is; None if the run has none yet.

        It lies below `cache`, by default ~/.cache/spore, until a newer one is fetched there. Every host needs an agent.
        """
        ranks = Ranks()
        below = Path(cache or Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "spore"))

        def attempt() -> str | None:
            newest = ranks.first(self._newest)
            return ranks.each(lambda: self._fetched(newest, below))[ranks.rank] if newest else None

        def work() -> str | None:
            """A machine that died just now counts as a holder for some seconds more. Attempts are counted and not
            timed, so that all ranks make the same number."""
            for failures in range(FETCHES_MAX - 1):
                try:
                    return attempt()
                except api.OutOfReach as error:
                    if not (failures or ranks.rank):
                        LOGGER.warning("spore: waiting until its holder is back, or known to be down: %s", error)
                pause(STILL_SECONDS)
            return attempt()

        return ranks.now(work)

    def _keep(self, ranks: Ranks, path: Path) -> api.Saved | None:
        try:
            self.saved = None
            ranks.assemble(path)
            self.saved = saved = ranks.first(lambda: self._put(path))
            self.fits_bytes = ranks.first(lambda: self._space(saved))
            if self.wait:
                self.saved = ranks.first(lambda: self._waited_for(saved))
        except (api.SporeError, OSError) as error:
            if self.required:
                raise
            if not ranks.rank:
                LOGGER.error("spore: %s is not safe, and training goes on: %s", path, error)
        return self.saved

    def _put(self, path: Path) -> api.Saved:
        """Without `wait=`, with which it would keep all its copies when newer ones have long taken its place."""
        name = f"checkpoints/{self.run}/{path.name}"
        saved = api.put(path, kind=self.kind, name=name, rotated=True, directory=self.directory)
        if saved.name != f"{self.kind}/{name}":
            raise api.Refused(f"resume() would not find {saved.name}; use a kind whose namespace is cluster")
        return saved

    def _waited_for(self, saved: api.Saved) -> api.Saved:
        """Of three machines one may be dead: the GPUs do not stand for the whole timeout at every save then."""
        told = None if self.required else lambda _: self._give_up_if_too_few(saved)
        api.wait(saved, self.wait, timeout=self.timeout, progress=told, directory=self.directory)
        return replace(saved, copies=api.where(saved, directory=self.directory).copies)

    def _give_up_if_too_few(self, saved: api.Saved) -> None:
        """Once all other stores that can take it now have it, and they are not enough."""
        origin = api.where(saved, directory=self.directory).origin
        others = [each for each in api.plan(saved, directory=self.directory) if each.node != origin]
        if len(others) < self.wait and all(each.holds for each in others):
            raise api.TimedOut(
                f"{saved.name} has {len(others)} of {self.wait} receipts, and no other store can take it now; "
                "it stays accepted here"
            )

    def _space(self, saved: api.Saved) -> int | None:
        status = api.status(directory=self.directory)
        at_risk = status.facts["survival"]["lost_bytes"]
        if status.fits_bytes is not None and not self.wait and status.fits_bytes + at_risk < saved.size:
            LOGGER.warning(
                "spore: %s has %d bytes, more than would get away when this machine is told to end; wait=1 holds "
                "training until another node has it",
                *(saved.name, saved.size),
            )
        return status.fits_bytes

    def _newest(self) -> api.Artifact | None:
        informed = self._is_informed()
        glob = f"{escape(f'{self.kind}/checkpoints/{self.run}')}/{self.pattern}"
        newest = api.newest(glob, directory=self.directory)
        if newest is None and not informed:
            raise api.TimedOut(f"{UNHEARD}, so nobody knows whether {self.run} has a checkpoint; see `spore peers`")
        if newest is not None and (doubt := self._passed_over(glob, newest) if informed else UNHEARD):
            LOGGER.warning("spore: going on from %s, which may not be the newest: %s", newest.name, doubt)
        return newest

    def _passed_over(self, glob: str, newest: api.Artifact) -> str:
        """A later checkpoint that died with its machine, or lies on nodes that are away."""
        later = [
            each
            for each in api.ls(glob.rstrip("/"), directory=self.directory)
            if each.folder == newest.folder and "~" not in each.name.rpartition("/")[2]
            if (each.modified_at or 0) > (newest.modified_at or math.inf)
        ]
        return f"{later[-1].name} is later; see `spore where`" if later else ""

    def _is_informed(self) -> bool:
        """Wait until the agent knows what the fleet has. On a new machine it knows nothing at first, and a run that
        began again at step 0 would soon be the newest."""
        until, known = time.monotonic() + CONTACT_SECONDS, None
        while True:
            status = api.status(directory=self.directory)
            alone, behind = status.nodes_alive == 1, status.facts.get("catching_up", False)
            if alone and not any(peer["state"] == "down" for peer in ask(self.directory, "peers")):
                return True
            now = (alone, behind, status.facts["artifacts"], status.facts["bytes"])
            settled = now == known or (known is None and status.facts["uptime_seconds"] > YOUNG_SECONDS)
            if settled and not (alone or behind):
                return True
            if behind and now != known:  # a long backlog takes minutes
                until = time.monotonic() + CONTACT_SECONDS
            elif time.monotonic() > until:
                return not (alone or behind)
            known = now
            pause(STILL_SECONDS)

    def _fetched(self, newest: api.Artifact, cache: Path) -> str:
        """A folder named by the digest is whole and right if it is there: ranks of one host fetch once."""
        folder = cache.expanduser().absolute() / self.run.replace("/", "%2F")
        path = folder / newest.digest[:16] / newest.name.rpartition("/")[2]
        with locked(folder):
            if not path.exists():
                try:
                    api.get(newest, path, version=newest.digest, directory=self.directory)
                except api.OldAgent:  # it gives the newest version alone
                    api.get(newest, path, directory=self.directory)
            for older in set(folder.glob("[0-9a-f]" * 16)) - {path.parent}:
                shutil.rmtree(older, ignore_errors=True)
        return str(path)


@contextmanager
def locked(folder: Path) -> Iterator[None]:
    """One process at a time works in a folder."""
    folder.mkdir(parents=True, exist_ok=True)
    with (folder / ".lock").open("a") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield
