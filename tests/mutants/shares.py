"""Mutants for multi-host checkpoints: their completeness, placement and retention."""

from mutant import CORRUPTING, LOSING, Mutant

_SAVES, _RETENTION = "protocol/shares/saves.py", "protocol/retention/save_retention.py"
_TESTS = "tests/protocol/shares/test_shares.py"
_COPIES = "tests/protocol/shares/test_share_copies.py"

SHARE_MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        CORRUPTING,
        "combines the shares of different attempts",
        "protocol/shares/records.py",
        "json.dumps([self.id, save, self.hosts, self.world])",
        "json.dumps([self.hosts])",
        _TESTS,
    ),
    Mutant(
        CORRUPTING,
        "ignores the framework's proof",
        _SAVES,
        "if sum(share.listed - share.present for share in shares) % SUM_MODULUS:",
        "if not SUM_MODULUS:",
        _TESTS,
    ),
    Mutant(
        CORRUPTING,
        "returns the records of a save that lacks a host",
        "protocol/streams/view.py",
        "save.records if save is not None and save.is_whole else None",
        "save.records if save is not None else None",
        _TESTS,
    ),
    Mutant(
        LOSING,
        "counts the hosts of a job as copies for each other",
        "protocol/placement/lanes.py",
        "hosts[:copies_on_hosts]",
        "hosts",
        _TESTS,
    ),
    Mutant(
        LOSING,
        "retires the last durable save for later ones without copies",
        _RETENTION,
        "for save in (*durable, *once_durable, *_unfinished(view, whole, durable))}",
        "for save in _unfinished(view, whole, durable)}",
        _TESTS,
    ),
    Mutant(
        LOSING,
        "ranks the saves of a job on slow clocks below those that it resumed from",
        "protocol/streams/sharing.py",
        "date_ms + 1 for date_ms in dates if",
        "0 for date_ms in dates if",
        _TESTS,
    ),
    Mutant(
        CORRUPTING,
        "takes a leftover of an earlier save for a rank's own file",
        "client/spore/hooks/leftovers.py",
        "return versions[key][file] == newest[key]",
        "return key in newest",
        "tests/client/test_client_leftovers.py",
    ),
    Mutant(
        LOSING,
        "retires a save that was durable before a holder went down",
        _RETENTION,
        ", *best]",
        "]",
        _COPIES,
    ),
    Mutant(
        LOSING,
        "retires a save whose other shares are only late",
        _RETENTION,
        "(is_outranked or not _may_be_whole(view, save, whole))",
        "True",
        _COPIES,
    ),
    Mutant(
        LOSING,
        "ignores a listed store that it has never reached",
        "protocol/replication/pending.py",
        "if row is None or not (row.store in stores",
        "if row and not (row.store in stores",
        _COPIES,
    ),
    Mutant(
        LOSING,
        "deletes its part while another host's record of it arrives",
        "protocol/transfers/release.py",
        "return  # such as another host's record of an equal file",
        "pass",
        _COPIES,
    ),
    Mutant(
        LOSING,
        "orders the saves of different jobs by their clocks",
        _SAVES,
        "return self.generation, self.time_ms,",
        "return 0, self.time_ms,",
        "tests/protocol/streams/test_save_order.py",
    ),
    Mutant(
        LOSING,
        "retires one directory of a checkpoint that its age keeps",
        "protocol/retention/save_history.py",
        "return save.epoch if step is None else (save.terms.job, step)",
        "return save.key",
        "tests/protocol/retention/test_save_history.py",
    ),
    Mutant(
        LOSING,
        "retires a save whose copies it has not heard of",
        _RETENTION,
        "*islice(nearly, 1), *islice(unreachable, 1), ",
        "",
        _COPIES,
    ),
)
