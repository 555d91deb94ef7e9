"""Evaluates alert rules with the real promtool."""

import json
import re
import subprocess
from collections.abc import Iterable, Mapping
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from tests.support.clusters.agents import tool

STEP_MINUTES = 4  # below Prometheus's look-back of five minutes
STEPS = 100  # longer than the longest `for`
_GOT = re.compile(r"\{(.*?)\} 1E\+00")
_LABEL = re.compile(r'(\w+)="(.*?)"')


class Sample(NamedTuple):
    name: str
    labels: Mapping[str, str]
    value: float


def firing(rules: Path, samples: Iterable[Sample]) -> list[dict[str, str]]:
    """Return the labels of the alerts that fire once these values have lasted for hours.

    promtool only compares. The test expects no alert, so its failure prints the alerts that fire.
    """
    series = []
    for name, labels, value in samples:
        selector = ",".join(f"{label}={json.dumps(text)}" for label, text in labels.items())
        series.append({"series": f"{name}{{{selector}}}", "values": f"{value:f}+0x{STEPS}"})
    query = {"expr": 'ALERTS{alertstate="firing"}', "eval_time": f"{STEPS * STEP_MINUTES}m"}
    test = {"interval": f"{STEP_MINUTES}m", "input_series": series, "promql_expr_test": [query]}
    with TemporaryDirectory() as folder:
        path = Path(folder, "test.yml")
        path.write_text(
            json.dumps({"rule_files": [str(rules)], "evaluation_interval": test["interval"], "tests": [test]})
        )
        done = subprocess.run([tool("promtool"), "test", "rules", path], capture_output=True, text=True, check=False)
    output = done.stdout + done.stderr
    alerts = [dict(_LABEL.findall(labels)) for labels in _GOT.findall(output)]
    assert bool(alerts) == bool(done.returncode), output
    return alerts
