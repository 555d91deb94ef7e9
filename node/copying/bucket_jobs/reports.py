"""Writes transfer reports in the format of OSMO Data Express's `result_all.json`, and reads them for `--retry`."""

import json
from collections.abc import Mapping, Sequence
from typing import Any

from node.copying.bucket_jobs.jobs import EVERYTHING, Chunk, Failure, State, TransferError, TransferJob

FILE_NAME = "result_all.json"
Report = dict[str, Any]


def report_of(order: TransferJob, states: Mapping[str, State], failures: Sequence[Failure]) -> Report:
    """Build the `result_all.json` content. The fields after `benchmark_results` are spore's extensions."""
    chunks = sorted((chunk, node) for node, state in states.items() for chunk in state.chunks)
    moved = [(chunk, node) for chunk, node in chunks if chunk.size_bytes or chunk.files]
    size_bytes = sum(chunk.size_bytes for chunk, _ in chunks)
    files, source_bytes = totals(states) or (None, None)
    return {
        "total_retries": sum(chunk.retries for chunk, _ in chunks),
        "total_size_gib": size_bytes / (1 << 30),
        "failed_messages": [sentence_of(failure, order) for failure in failures],
        "benchmark_results": [_result(number, *each) for number, each in enumerate(moved, 1)],
        "source": order.source,
        "destination": order.destination,
        "source_files": files,
        "source_bytes": source_bytes,
        "moved_files": sum(chunk.files for chunk, _ in chunks),
        "moved_bytes": size_bytes,
        "replaced_files": sum(chunk.replaced for chunk, _ in chunks),
        "kept": sorted(path for state in states.values() for path in state.kept),
        "failures": [failure._asdict() for failure in failures],
        "order": {name: getattr(order, name) for name in ("artifacts", "nodes", "match", "overwrite", "shared")},
    }


def totals(states: Mapping[str, State]) -> tuple[int, int] | None:
    """Return the source's files and bytes, counting each directory once, or None until all are counted."""
    fullest_last = sorted(states.values(), key=lambda state: state.files)
    counted = {state.view: (state.files, state.size_bytes) for state in fullest_last if state.counted}
    if not counted or any(state.view and state.view not in counted for state in states.values()):
        return None
    return sum(files for files, _ in counted.values()), sum(size for _, size in counted.values())


def sentence_of(failure: Failure, order: TransferJob) -> str:
    return f"{failure.node}: {failure.error}" if order.nodes and failure.node else failure.error


def _result(number: int, chunk: Chunk, node: str) -> Report:
    duration_ms = max(1, chunk.end_ms - chunk.start_ms)
    return {
        "start_time_ms": chunk.start_ms,
        "end_time_ms": chunk.end_ms,
        "duration_ms": duration_ms,
        # in units of 2^20 bits, as in OSMO's own example
        "average_mbps": chunk.size_bytes * 8000 // (duration_ms << 20),
        "total_bytes_transferred": chunk.size_bytes,
        "total_number_of_files": chunk.files,
        "chunk_number": number,
        "node": node,
    }


def order_to_retry(content: bytes, origin: str) -> TransferJob | None:
    """Return a job for the failures in a report, or None if there are none. Raises TransferError."""
    try:
        report = json.loads(content)  # handles byte order marks
        names = sorted({failure["name"] for failure in report["failures"]})
        places = {"source": report["source"], "destination": report["destination"]}
        order = TransferJob.read({**report["order"], **places, "only": [] if EVERYTHING in names else names})
    except ValueError, TypeError, KeyError, RecursionError:
        raise TransferError(f"{origin} is not a report of `spore transfer --report`") from None
    return order if names else None
