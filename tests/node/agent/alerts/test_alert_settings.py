"""A node's own alert settings are parsed, and no error quotes them."""

import json
from pathlib import Path
from random import Random

import pytest

from node.agent.alerts.settings import AlertSettingsError, Settings, load_settings, parse_settings
from protocol.alerts.values import Thresholds
from tests.support.servers.webhooks import write_settings

URL = "https://hooks.example.com/s3cr3t"


def test_the_file_names_a_receiver_and_thresholds_and_the_variable_replaces_the_receiver(tmp_path: Path) -> None:
    assert load_settings(tmp_path) == parse_settings("# to: later\n\n", "") == Settings()
    write_settings(tmp_path, f"to: {URL}\nmachine_lost_after: 5m\n")
    settings = load_settings(tmp_path)
    assert settings == Settings(URL, Thresholds(machine_lost_ms=300_000))
    assert "s3cr3t" not in repr(settings)
    assert parse_settings(json.dumps(settings.as_tree()), "") == settings
    assert load_settings(tmp_path, {"SPORE_ALERT_TO": "/bin/true"}) == Settings("/bin/true", settings.thresholds)


def test_a_file_that_others_can_change_is_refused(tmp_path: Path) -> None:
    write_settings(tmp_path, "to: /bin/true").chmod(0o620)
    with pytest.raises(AlertSettingsError, match="another user can change"):
        load_settings(tmp_path)


@pytest.mark.parametrize(
    "text",
    [
        *(URL, f"url: {URL}", f"{URL}: to", f"to: [{URL}]", f"to: '{URL}", f"to: {URL} x", f"to: *{URL}"),
        *("to: hooks.example.com/s3cr3t", "to: https://me:s3cr3t@example.com", "to: http://[s3cr3t", "to: /s3cr3t '"),
        *("to: file:///s3cr3t", "to: https://example.com:s3cr3t", f"not_saving_after: {URL}", "not_saving_after: 2d"),
    ],
)
def test_a_mistake_is_refused_without_quoting_it(text: str) -> None:
    with pytest.raises(AlertSettingsError) as refusal:
        parse_settings(text, "alerts.yaml")
    assert "s3cr3t" not in str(refusal.value)


@pytest.mark.costly
def test_any_text_is_parsed_or_refused() -> None:
    random = Random(1)
    words = ("to", "not_saving_after", ": ", "\n", " ", URL, "/s3cr3t", "5m", "[", "{", "'", "!", "&", "\0", "é", "#")
    for _ in range(500):
        try:
            answer = repr(parse_settings("".join(random.choices(words, k=random.randint(1, 8))), "alerts.yaml"))
        except AlertSettingsError as refusal:
            answer = str(refusal)
        assert "s3cr3t" not in answer
