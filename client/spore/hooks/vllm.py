"""Delivers weight patches from a trainer to vLLM's workers, without a shared directory.

vLLM's `sparse_disk` backend writes each patch to a file, passes its path to a client's `update_weights`, and deletes it
(vllm/distributed/weight_transfer/sparse_disk_engine.py). The workers have no hook, so this wrapper first copies the
file to their nodes and then passes them its path there.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path, PurePosixPath
from typing import Any

from spore import api
from spore.connection import Location, ask


class SporeClient:
    """Wraps vLLM's weight sync `client`. The workers run on `nodes` and see their node's root at the path `root`."""

    def __init__(
        self,
        client: Any,
        *,
        nodes: str | Sequence[str],
        root: str,
        kind: str = "weights",
        timeout: float | None = 600.0,
        directory: Location | None = None,
    ) -> None:
        if not nodes or not PurePosixPath(root).is_absolute():
            raise api.Refused("name the workers' nodes with nodes=, and the absolute path of their root with root=")
        self._client, self._nodes, self._root, self._kind = client, nodes, PurePosixPath(root), kind
        self._timeout, self._directory = timeout, directory

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):  # pickle looks up attributes before `_client` is set
            raise AttributeError(name)
        return getattr(self._client, name)

    def update_weights(self, update_info: dict[str, Any]) -> Any:
        patch = _patch_of(update_info)
        below = f"patches/{patch.name}"
        # Put bytes, so that replicas get mode 0644 even if the file is private. The workers may run as another user.
        saved = api.put(patch.read_bytes(), kind=self._kind, name=below, directory=self._directory)
        try:
            terms: dict[str, Any] = {"priority": "critical", "timeout": self._timeout, "directory": self._directory}
            for left in api.sync(saved.name, to=self._nodes, **terms).left:
                raise api.SporeError(f"{left.name} did not reach {left.to}: {left.why}", code=left.why_code)
            return self._client.update_weights({**update_info, "patch_path": str(self._root / below)})
        finally:
            with suppress(api.SporeError):  # only the agent's user may delete; otherwise `expire_after` does
                ask(self._directory, "rm", name=saved.name)


def _patch_of(update_info: object) -> Path:
    """Return the patch file of an update. Raises Refused for the updates of other backends, which name no file."""
    path = update_info.get("patch_path") if isinstance(update_info, dict) else None
    if isinstance(path, (str, Path)) and Path(path).is_file():
        return Path(path)
    why = "it has no patch_path" if path is None else f"its patch_path {path!r} is not a file"
    raise api.Refused(
        f"SporeClient.update_weights does not understand this update: {why}; no weights were delivered, so use vLLM's "
        "sparse_disk backend, or call its client directly"
    )
