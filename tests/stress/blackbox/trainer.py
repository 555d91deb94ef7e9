"""A trainer that does what its input says: trainer.py OUTPUT LAYOUT. It answers each line with one line of JSON.

LAYOUT is `folders` for checkpoint-STEP/ as Transformers saves it, or `file` for one last.pt that is overwritten. It
uses only the standard library, so that it starts within milliseconds.
"""

import hashlib
import io
import json
import os
import shutil
import signal
import struct
import sys
import zipfile
from pathlib import Path

FOLDERS, FILE = "folders", "file"
WEIGHTS, STATE, LAST = "model.safetensors", "trainer_state.json", "last.pt"
FOLDERS_KEPT = 2  # as `save_total_limit`


def fingerprint(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()[:12]


def weights_in(output: Path) -> list[Path]:
    """Return the weights of each checkpoint, the highest step last. Like Transformers, it skips NAME~incomplete."""
    folders = list(output.glob(f"checkpoint-*[0-9]/{WEIGHTS}"))
    folders.sort(key=lambda path: int(path.parent.name.removeprefix("checkpoint-")))
    return [*folders, *output.glob(LAST)]


class Trainer:
    def __init__(self, output: Path, layout: str) -> None:
        self._output, self._layout, self._step = output, layout, 0
        self._rotation = [path.parent for path in weights_in(output)]  # oldest first

    def resume(self) -> dict[str, object]:
        found = weights_in(self._output)
        if not found:
            return {"step": 0, "fingerprint": ""}
        content = found[-1].read_bytes()
        if self._layout == FILE:
            self._step = int(zipfile.ZipFile(io.BytesIO(content)).read("archive/step"))
        else:
            self._step = json.loads(found[-1].with_name(STATE).read_bytes())["global_step"]
        return {"step": self._step, "fingerprint": fingerprint(content)}

    def save(self, size: int) -> dict[str, object]:
        path, content = self._next(size)
        path.write_bytes(content)
        if self._layout == FOLDERS:
            path.with_name("config.json").write_text("{}")
            path.with_name(STATE).write_text(json.dumps({"global_step": self._step}))
            self._rotation = [*(folder for folder in self._rotation if folder != path.parent), path.parent]
            while len(self._rotation) > FOLDERS_KEPT:
                shutil.rmtree(self._rotation.pop(0))
        return {"step": self._step, "fingerprint": fingerprint(content)}

    def tear(self, size: int) -> None:
        """Die in the middle of a save, as after the kernel's out-of-memory kill."""
        path, content = self._next(size)
        with path.open("wb", buffering=0) as file:
            file.write(content[: len(content) // 2])
            os.kill(os.getpid(), signal.SIGKILL)

    def log(self) -> None:
        with (self._output / "train.log").open("a") as file:
            file.write(f"step {self._step}\n")

    def clear(self) -> None:
        """Run `rm -rf OUTPUT`, and restart from zero."""
        shutil.rmtree(self._output)
        self._output.mkdir()
        self._step, self._rotation = 0, []

    def exit(self, code: int) -> None:
        sys.exit(code)

    def _next(self, size: int) -> tuple[Path, bytes]:
        self._step += 1
        if self._layout == FILE:
            packed = io.BytesIO()
            with zipfile.ZipFile(packed, "w") as archive:
                archive.writestr("archive/data.pkl", b"\x80\x02}.")
                archive.writestr("archive/data/0", os.urandom(size))
                archive.writestr("archive/step", f"{self._step:09}")
            return self._output / LAST, packed.getvalue()
        folder = self._output / f"checkpoint-{self._step}"
        folder.mkdir(exist_ok=True)
        header = json.dumps({"w": {"dtype": "U8", "shape": [size], "data_offsets": [0, size]}}).encode()
        return folder / WEIGHTS, struct.pack("<Q", len(header)) + header + os.urandom(size)


if __name__ == "__main__":
    trainer = Trainer(Path(sys.argv[1]), sys.argv[2])
    print("null", flush=True)
    for line in sys.stdin:
        operation, *numbers = line.split()
        print(json.dumps(getattr(trainer, operation)(*map(int, numbers))), flush=True)
