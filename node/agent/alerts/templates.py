"""Templates for the body of an alert, and the presets for chat services.

A template is JSON if it begins with `{`, and otherwise plain text. JSON must be valid before its `$fields` are filled
in, so each field is inside a string, and no value can change the structure.
"""

import json
import re
from collections.abc import Mapping
from string import Template

FIELDS = (
    "text", "plain", "markdown", "message", "event", "subject", "status", "severity", "id", "cluster", "node", "time",
    "remedy",
)  # fmt: skip
PRESETS = {
    "json": "{}",
    # "Execute Webhook" in https://github.com/discord/discord-api-docs/blob/0160d98/docs/resources/Webhook.md
    "discord": '{"content": "$markdown", "allowed_mentions": {"parse": []}}',
    # Workflows post only Adaptive Cards. A TextBlock would render Markdown, and a TextRun does not.
    # https://learn.microsoft.com/en-us/microsoftteams/platform/webhooks-and-connectors/how-to/connectors-using
    # https://learn.microsoft.com/microsoftteams/platform/concepts/cards/cards-format
    "teams": """{"type": "message", "attachments": [{
        "contentType": "application/vnd.microsoft.card.adaptive",
        "content": {"type": "AdaptiveCard", "version": "1.2", "body": [
            {"type": "RichTextBlock", "inlines": [{"type": "TextRun", "text": "$plain"}]}
        ]}
    }]}""",
    # The body is the message (https://docs.ntfy.sh/publish/).
    "ntfy": "$plain",
}
# A JSON preset only adds fields, so a path is enough to choose it. Plain text would take them from a receiver.
_URLS = {
    "discord": r"https?://[^/]+/api/(v\d+/)?webhooks/\d+/[^/?]+/?(\?.*)?",
    "teams": r"https?://[^?]+/workflows/[^/]+/triggers/manual/paths/invoke/?(\?.*)?",
}


def preset_for(receiver: str) -> str:
    for preset, pattern in _URLS.items():
        if re.fullmatch(pattern, receiver, re.IGNORECASE):
            return preset
    return "json"


def is_json(template: str) -> bool:
    return template.startswith("{")


def is_template(text: str) -> bool:
    """Whether `fill` accepts a text. One without any field is probably the misspelled name of a preset."""
    try:
        if is_json(text):
            json.loads(text)
        fill(text, dict.fromkeys(FIELDS, "")).encode()
    except KeyError, ValueError, RecursionError:
        return False
    return "$" in text


def fill(template: str, values: Mapping[str, object]) -> str:
    if is_json(template):
        values = {name: json.dumps(str(value))[1:-1] for name, value in values.items()}
    return Template(template).substitute(values)
