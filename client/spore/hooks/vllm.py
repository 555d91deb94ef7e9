"""Patches of weights from a trainer to vLLM's workers, without a shared directory.

vLLM's backend `sparse_disk` writes each patch to a file, names its path in `update_weights` of a client, and deletes it
(vllm/distributed/weight_transfer/sparse_disk_engine.py). The workers have no hook; so the file is brought to their
nodes first, and they are told the path that it has there.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path, PurePosixPath
from typing import Any

from spore import api
from spore.connection import Location, ask


class SporeClient:
    """Stands in for vLLM's weight sync `client`. `nodes` run the workers, which see their node's root at `root`."""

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
        if name.startswith("_"):  # pickle asks before there is a client
            raise AttributeError(name)
        return getattr(self._client, name)

    def update_weights(self, update_info: dict[str, Any]) -> Any:
        patch = Path(update_info["patch_path"])
        below = f"patches/{patch.name}"
        # As bytes, its replicas have mode 0644, however private the file is. The workers may run as another user.
        saved = api.put(patch.read_bytes(), kind=self._kind, name=below, directory=self._directory)
        try:
            terms: dict[str, Any] = {"priority": "critical", "timeout": self._timeout, "directory": self._directory}
            for left in api.sync(saved.name, to=self._nodes, **terms).left:
                raise api.SporeError(f"{left.name} has not come to {left.to}: {left.why}", code=left.why_code)
            return self._client.update_weights({**update_info, "patch_path": str(self._root / below)})
        finally:
            with suppress(api.SporeError):  # only the agent's user may; else the kind's `expire_after` does it
                ask(self._directory, "rm", name=saved.name)
