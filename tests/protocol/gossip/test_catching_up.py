"""A node can tell when it has every row that a peer had, although rows keep arriving there."""

from protocol import events as e
from protocol import messages as m
from tests.support.core.anti_entropy import cells, converse, ready, records, same
from tests.support.core.cores import NOW, record, sent


def test_a_node_is_level_only_once_it_has_the_rows_that_the_peer_had() -> None:
    alpha, beta = ready(*records(1, 50)), ready(*records(1, 53), node="beta")
    since, entropy = alpha.core.ctx.now_ms, alpha.core.anti_entropy
    asked = dict(sent(alpha.done(e.CatchUp()), m.CellsWanted))
    assert set(asked) == {"beta", "gamma"}
    for _ in range(2):  # the rows that alpha requests are delayed
        alpha.hears("beta", cells(beta))
        assert entropy.level_with(since) == set()

    alpha.has(*records(51, 3))
    beta.has(*records(54, 1))  # written after the question
    alpha.hears("beta", cells(beta))
    assert entropy.level_with(since) == {"beta"}
    assert entropy.level_with(alpha.core.ctx.now_ms + 1) == set()


def test_catching_up_does_not_wait_for_changes_to_settle() -> None:
    alpha, beta = ready(*records(1, 50)), ready(*records(1, 53), node="beta")
    alpha.told("gamma", *records(100, 1))
    converse(alpha, beta, dict(sent(alpha.done(e.CatchUp()), m.CellsWanted))["beta"])
    assert same(alpha, beta)


def test_catching_up_does_not_wait_for_a_record_that_retention_drops() -> None:
    old, new = record("spore/note", 0, at_ms=NOW - 1_000), record("spore/note", 0)
    alpha, beta = ready(*records(1, 50), new), ready(*records(1, 50), old, new, node="beta")
    since, entropy = alpha.core.ctx.now_ms, alpha.core.anti_entropy
    alpha.done(e.CatchUp())
    alpha.hears("beta", cells(beta))
    assert entropy.level_with(since) == set()
    alpha.told("beta", old)
    alpha.hears("beta", cells(beta))
    assert entropy.level_with(since) == {"beta"}
