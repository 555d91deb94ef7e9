"""Each chat service gets the body that it needs, and no text changes a template's structure."""

import asyncio
import json
import re
from pathlib import Path

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from node.agent.alerts.delivery import deliver
from node.agent.alerts.payload import Payload, payload_of
from node.agent.alerts.settings import TO_VARIABLE, AlertSettingsError, Settings, load_settings, parse_settings
from node.agent.alerts.templates import FIELDS, preset_for
from protocol.alerts.values import Event, Notice, new_alert, printable
from tests.support.servers.webhooks import Webhook, write_settings

MARKS = st.sampled_from(
    ['"', "\\", "$id", "@everyone", "<@1>", "[a](b)", "https://a.com", "\r\nX: y", *"*_`~|😀\ud800"]
)
TEXTS = st.lists(MARKS | st.text(max_size=3)).map("".join)


def rendered(body: str, message: str) -> Payload:
    settings = parse_settings(json.dumps(Settings("/bin/cat", body=body).as_tree()), "")
    return payload_of(settings, Notice(new_alert(Event.RUN_FAILED, message, message)), "fleet", "a", 0.0)


@pytest.mark.costly
@given(TEXTS)
def test_any_text_stays_inside_its_string(text: str) -> None:
    template = {"fields": {name: f"${name}" for name in FIELDS}, "fixed": [1, True, "$$"]}
    document = json.loads(rendered(json.dumps(template), text).body)
    fields = document.pop("fields")
    assert (tuple(fields), fields["message"]) == (FIELDS, printable(text))
    assert document == {"fixed": [1, True, "$"]}


@pytest.mark.costly
@given(TEXTS)
@example("@" * 1_000)
@example("*" * 1_000)
def test_the_presets_keep_the_standard_fields_and_show_any_text_as_it_is(text: str) -> None:
    standard, discord, teams = (json.loads(rendered(body, text).body) for body in ("json", "discord", "teams"))
    plain = rendered("ntfy", text).body.decode()
    assert (discord | standard, teams | standard) == (discord, teams)
    assert teams["attachments"][0]["content"]["body"][0]["inlines"] == [{"type": "TextRun", "text": plain}]
    assert discord["allowed_mentions"] == {"parse": []}
    assert len(discord["content"]) <= 2_000
    assert len(plain.encode()) < 4_096
    assert not re.search(r"[*_`~|<\[]", re.sub(r"\\.", "", discord["content"]))
    for shown in (plain, re.sub(r"\\(.?)", r"\1", discord["content"])):
        assert not re.search(r"@\w|://|[\r\n]", shown)
        assert shown.replace("\u200b", "")[:400] == f"spore (fleet): {printable(text)}"[:400]


@pytest.mark.parametrize(
    ("url", "preset"),
    [
        ("https://discord.com/api/webhooks/1/a-b?thread_id=2", "discord"),
        ("https://discord.com/api/webhooks/1/a-b/slack", "json"),
        ("https://a.logic.azure.com:443/workflows/1f/triggers/manual/paths/invoke?sig=a", "teams"),
        ("https://ntfy.sh/runs?priority=high", "json"),
        ("https://ntfy.sh/runs?m={{.message}}&tpl=yes", "json"),
        ("/usr/bin/curl -d @- https://ntfy.sh/runs", "json"),
    ],
)
def test_the_url_chooses_the_preset(url: str, preset: str) -> None:
    assert preset_for(url) == preset


@pytest.mark.parametrize(
    "body", ["s3cret", "$s3cret", "$text $", '{"s3cret": $time}', '{"a": "\\$text"}', {"a": "$id"}]
)
def test_a_wrong_template_is_refused_without_being_quoted(body: object) -> None:
    with pytest.raises(AlertSettingsError, match="`body`") as refusal:
        parse_settings(json.dumps({"body": body}), "")
    assert "s3cret" not in str(refusal.value)


def test_a_template_is_not_sent_to_another_receiver(tmp_path: Path) -> None:
    write_settings(tmp_path, 'to: /bin/cat\nbody: |\n  {"key": "s3cret",\n   "note": "$plain"}\n')
    assert "s3cret" in load_settings(tmp_path).body
    assert load_settings(tmp_path, {TO_VARIABLE: "/bin/true"}).body == ""


def test_plain_text_is_posted_as_such() -> None:
    with Webhook() as webhook:
        webhook.refusals.append((204, {}))
        assert asyncio.run(deliver(Settings(webhook.url), rendered("ntfy", "é"))) is None
    assert webhook.requests[0][1:] == ("text/plain; charset=utf-8", "spore (fleet): é".encode())
