"""Records on a run's directory what its attempts have left to store, until their results are safe."""

from dataclasses import dataclass
from pathlib import Path

from node.saves.labels import read_record, write_record

LABEL = "conclusion"


@dataclass(frozen=True, slots=True)
class Unconcluded:
    """The work that the next `spore run` in the directory continues. The blank record means none."""

    succeeded: str = ""  # identifies the run and its command, if that has exited with 0 by itself
    unwatched_ns: int = 0  # no watch has the saves that were written outside the run's directories since this time
    blocks_verdict: bool = False  # the command has also ended, so neither `spore safe` nor a late finish may say yes

    @staticmethod
    def read(folder: Path, data: Path) -> Unconcluded:
        return read_record(folder, data, LABEL, Unconcluded()) or Unconcluded()

    def write(self, folder: Path, data: Path) -> None:
        write_record(folder, data, LABEL, self)
