"""A trainer and a rental whose hosts file sets no limit and no interval, each on a disk of its own."""

import json
import os
import shutil
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from node.base.ipc.address import THROWAWAY_MARK
from node.cli.demo.local_fleet import LocalFleet
from tests.support.clusters.agents import CLUSTERS, GENEROUS_SECONDS, started
from tests.support.clusters.example_fleet import without_metadata_service
from tests.support.clusters.released import keep_released
from tests.support.disks.loop_disks import loop_disk

TRAINER = "trainer"
RENTAL = "rental"
HOSTS = {TRAINER: {"role": "training"}, RENTAL: {"role": "selfplay", "ephemeral": True}}
DISK_BYTES = 16 << 30  # of a sparse image, so that the free space of the test machine changes no result
TORN = "~incomplete"  # in the name of a copy that may be torn


class DefaultPair(LocalFleet):
    def hosts_file(self, **changes: Any) -> str:
        content = json.loads(super().hosts_file(**changes))
        del content["sync_routing"]
        return json.dumps(content, indent=2)

    def disk(self, node: str) -> Path:
        return self.nodes[node].folder.parent

    def fill_disk(self, node: str, free_bytes: int) -> None:
        """Allocate all but `free_bytes` of a node's disk. The image stays sparse."""
        with open(self.disk(node) / "filler", "wb") as file:
            os.posix_fallocate(file.fileno(), 0, shutil.disk_usage(self.disk(node)).free - free_bytes)

    def give_notice(self, seconds: int) -> None:
        draft = self.folder / "notice.tmp"
        draft.write_text(f"{seconds}\n")
        draft.rename(self.folder / "notice")

    def wait_for_rental(self) -> int:
        """Return the exit code of the rental's agent."""
        return self.nodes[RENTAL].process.wait(GENEROUS_SECONDS)

    def download(self, name: str, target: Path, *options: str) -> bool:
        target.parent.mkdir(parents=True, exist_ok=True)
        return self.spore(TRAINER, "get", name, "-o", str(target), *options, check=False).returncode == 0


@contextmanager
def default_pair(
    folder: Path, kinds: Mapping[str, Any] | None = None, released_code: Path | None = None
) -> Iterator[DefaultPair]:
    """Yield the connected pair. `kinds` adds to the default kinds. The agents' logs stay in `folder`."""
    fleet = DefaultPair(folder, HOSTS, {}, {"kinds": kinds} if kinds else {}, without_metadata_service())
    fleet.prepare()
    if released_code:
        keep_released(fleet, released_code, *HOSTS)
    with ExitStack() as stack:
        for name, node in fleet.nodes.items():
            disk = stack.enter_context(loop_disk(folder, DISK_BYTES))
            stack.callback(disk.image.unlink)
            (disk.at / THROWAWAY_MARK).touch()
            node.folder = Path(shutil.move(node.folder, disk.at))
            node.log.symlink_to(folder / f"{name}.log")
            stack.callback(fleet.kill, name)
        fleet.start(TRAINER)
        fleet.env = {**fleet.env, "SPORE_NOTICE_FILE": str(folder / "notice")}
        started(fleet, RENTAL)
        CLUSTERS.append(fleet)
        stack.callback(CLUSTERS.remove, fleet)
        yield fleet
