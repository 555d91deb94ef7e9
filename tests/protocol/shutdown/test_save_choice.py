"""Which save gets the link during a notice. The link carries 10 bytes per second."""

from math import inf

import pytest

from protocol.shutdown.save_choice import UnsentSave, first_save

BEGUN = UnsentSave(50, is_in_progress=True)


@pytest.mark.parametrize(
    ("saves", "seconds", "expected"),
    [
        pytest.param([UnsentSave(100), BEGUN], 13, 0, id="the newer one can finish"),
        pytest.param([UnsentSave(100), BEGUN], 9, 1, id="only the older one can finish"),
        pytest.param([UnsentSave(100), BEGUN], 11, 1, id="the newer one has no margin"),
        pytest.param([UnsentSave(100, True), UnsentSave(50)], 11, 0, id="the one in progress needs no margin"),
        pytest.param([UnsentSave(100, True), UnsentSave(50)], 9, 1, id="the one in progress cannot finish"),
        pytest.param([UnsentSave(200), UnsentSave(100), BEGUN], 13, 1, id="one in between can finish"),
        pytest.param([UnsentSave(100), BEGUN], 1, 1, id="none can finish"),
        pytest.param([UnsentSave(1000), BEGUN], inf, 1, id="the older one fits into a usual grace period"),
        pytest.param([UnsentSave(1000), UnsentSave(500, True)], inf, 0, id="none fits into a usual grace period"),
    ],
)
def test_the_newest_save_that_can_finish_goes_first(saves, seconds, expected):
    assert first_save(saves, 10, seconds * 1000) == expected


def test_no_upload_is_abandoned_before_the_rate_is_known():
    assert first_save([UnsentSave(1), BEGUN], 0, 1000) == 1
    assert first_save([UnsentSave(100), UnsentSave(1)], 0, 1000) == 0
