"""The core learns of a missing or replaced file before it gets the answer to its check."""

import asyncio
from contextlib import suppress
from unittest.mock import MagicMock

import pytest

from protocol.effects import CheckFiles
from protocol.events import FilesChecked
from tests.support.components.executors import executor_of
from tests.support.core.cores import NOW, place, record


@pytest.mark.parametrize("fails", [False, True])
def test_a_check_is_answered_after_its_withdrawals_even_if_it_fails(fails):
    file = place("x", 1)
    versions = (record("shared/x", 1, "beta", NOW).key,)
    steps = []

    async def check_missing(places):
        await asyncio.sleep(0)
        steps.append(places)
        if fails:
            raise OSError("the disk has failed")

    context = MagicMock(post=steps.append, in_thread=asyncio.to_thread)
    context.ingestor.missing.check = check_missing
    context.blobstore.revalidator.withdraw_replaced = steps.append
    executor_of(context).perform(CheckFiles((file,), versions))
    (check,) = context.spawn.call_args.args
    with suppress(OSError):
        asyncio.run(check)
    replaced = [] if fails else [(file,)]
    assert steps == [[file], *replaced, FilesChecked(versions)]
