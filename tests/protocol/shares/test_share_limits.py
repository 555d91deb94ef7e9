"""A job at the limits on hosts and on scattered ranks commits its share, and one beyond them is refused at once."""

import pytest

from protocol.composites import Numbers
from protocol.shares.records import HOSTS_MAX, RANKS_CHARACTERS_MAX, WORLD_MAX, InvalidShareError, Job, Share, host_of
from tests.support.core.cores import NOW, Bench
from tests.support.core.shares import commit


def test_the_last_host_of_the_largest_job_commits_a_share_with_scattered_ranks():
    ranks = []
    while len(str(Numbers.of([*ranks, rank := WORLD_MAX - 1 - 2 * len(ranks)]))) <= RANKS_CHARACTERS_MAX:
        ranks.append(rank)
    nodes = tuple(f"gpu-{host}" for host in range(HOSTS_MAX))
    job = Job("j" * 64, HOSTS_MAX - 1, HOSTS_MAX, tuple(ranks), WORLD_MAX, nodes)
    index = commit(Bench().boot(), job, "step-1", 1, NOW)
    share = Share.of(index)
    assert (host_of(index), share.hosts, share.ranks) == (job.host, HOSTS_MAX, str(Numbers.of(ranks)))
    with pytest.raises(InvalidShareError):
        Job("j", 0, HOSTS_MAX, (*ranks, rank), WORLD_MAX)


def test_a_job_with_too_many_hosts_is_refused():
    with pytest.raises(InvalidShareError):
        Job("j", 0, HOSTS_MAX + 1, (0,), WORLD_MAX)
