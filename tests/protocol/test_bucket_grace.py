"""The few retired saves that a backup keeps."""

from protocol.collector.buckets import SAVES_MAX, in_grace
from protocol.collector.margins import KEPT_MS
from protocol.composites import Position, index_name
from protocol.retention.backup_retention import rank_steps
from protocol.streams.summary import Summary
from protocol.values import NO_DIGEST, Record


def index(hlc: int, began: int, save: int) -> Record:
    summary = Summary(line="a", generation=began, save=save, change=save, checkpoint="ckpt.pt", trained=save)
    name = index_name("watch/run", Position(f"{began:016x}", hlc))
    return Record(name, hlc, "a", NO_DIGEST, NO_DIGEST, 0, meta=summary.meta())


def test_a_crash_loop_does_not_displace_the_last_save_of_a_long_attempt() -> None:
    long = [index(hlc, 1, hlc) for hlc in range(2, 100)]
    crashes = [index(hlc + 1, hlc, hlc) for hlc in range(100, 200, 2)]
    kept, *later = *long, *crashes
    staying: list[Record] = []
    for newest in later:
        retired = sorted([kept, *staying], key=lambda each: -each.hlc)
        staying, kept = in_grace(dict.fromkeys(retired, 0), [newest], 1), newest
        assert len(staying) <= SAVES_MAX
    assert staying == [long[-1], crashes[-2], crashes[-3]]
    assert in_grace(dict.fromkeys(staying, 0), [kept], KEPT_MS) == []


def test_a_snapshot_that_differs_only_in_logs_has_no_grace() -> None:
    assert in_grace({index(2, 1, 1): 0}, [index(3, 1, 1)], 1) == []


def test_the_furthest_step_of_a_multi_host_run_goes_last() -> None:
    names = [f"watch/run/step-{step}" for step in (*range(40, 0, -1), 900)]
    assert rank_steps(names)[:SAVES_MAX] == [names[-1], *names[:2]]
