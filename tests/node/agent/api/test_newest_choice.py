"""`get --newest` falls back if a holder is declared down between the choice of an artifact and its download."""

import asyncio

import pytest

from node.agent.api.handlers.get import read_chosen
from node.base.ipc.errors import ApiError
from protocol.errors import Code


def get_newest(choices: list[str], code: Code) -> str:
    async def choose() -> str:
        return choices.pop(0)

    async def read(name: str) -> str:
        if name == "step-2":
            raise ApiError("it cannot be fetched", code=code)
        return name

    return asyncio.run(read_chosen(choose, read))


def test_an_older_match_is_read_once_the_holders_of_the_chosen_one_are_down() -> None:
    assert get_newest(["step-2", "step-1"], Code.HOLDERS_DOWN) == "step-1"


@pytest.mark.parametrize(("second", "code"), [("step-2", Code.HOLDERS_DOWN), ("step-1", Code.UNAVAILABLE)])
def test_the_error_stays_without_another_match_or_with_another_cause(second: str, code: Code) -> None:
    with pytest.raises(ApiError) as raised:
        get_newest(["step-2", second], code)
    assert raised.value.code is code
