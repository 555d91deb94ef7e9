"""`make nightly` uses the interpreter if mypyc fails, so only this test notices code that mypyc cannot compile."""

import pytest

from tests.tools import compiled


@pytest.mark.soak
@pytest.mark.timeout(3_600)
def test_the_protocol_and_the_simulator_compile_and_produce_the_same_traces(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(compiled, "COMPILED", tmp_path / "compiled")  # `make nightly` may be running from the usual one
    monkeypatch.setattr(compiled, "OUTPUT", tmp_path / "compiler.txt")
    assert compiled.build() == compiled.COMPILED
