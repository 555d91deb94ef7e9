"""The body that a receiver gets for one notice."""

import html
import json
import re
from typing import NamedTuple

from node.agent.alerts.settings import Settings
from node.agent.alerts.templates import PRESETS, fill, is_json, preset_for
from protocol.alerts.values import Event, Notice, new_alert, printable, short_hash

# Chat services turn addresses, domain names and mentions into links. A zero-width space inside one prevents that.
_LINKED = re.compile(r"@|:(?=//)|\](?=\()|(?<=\w)\.(?=[^\W\d]{2})")
_ZERO_WIDTH_SPACE = "\u200b"
_MARKDOWN = re.compile(r"[\\`*_~|<>\[\]]")  # the other marks count only at the start of a line
CHAT_BYTES_MAX = 2_000  # Discord allows 2,000 characters, and ntfy 4,096 bytes


class Payload(NamedTuple):
    body: bytes
    content_type: str = "application/json"


def notice_of_test(now: float) -> Notice:
    return Notice(new_alert(Event.TEST, "", "this is a test from `spore doctor`; nothing is wrong", str(now)))


def payload_of(settings: Settings, notice: Notice, cluster: str, node: str, now: float) -> Payload:
    """Fill in the receiver's template. A JSON preset also has all standard fields, of which Slack needs only `text`."""
    alert = notice.alert
    message = printable(alert.message)
    status = "resolved" if notice.is_recovery else "firing"
    line = f"spore ({cluster or node}): {'resolved: ' * notice.is_recovery}{message}"
    remedy = alert.problem.remedy if alert.problem else ""
    if _LINKED.search(remedy):  # the invisible spaces would be pasted with it
        line = line.replace(remedy, "spore doctor")
    line = _LINKED.sub(rf"\g<0>{_ZERO_WIDTH_SPACE}", line)
    document = {
        # Slack's links and mentions are written in angle brackets, and exactly `&`, `<` and `>` must be escaped
        # (https://api.slack.com/docs/message-formatting).
        "text": html.escape(line, quote=False),
        # https://docs.slack.dev/tools/node-slack-sdk/reference/web-api/type-aliases/ChatPostMessageArguments
        "mrkdwn": False,
        "event": str(alert.event),
        "status": status,
        "severity": "info" if notice.is_recovery else alert.severity,
        "subject": printable(alert.subject),
        "message": message,
        "remedy": remedy,
        "id": short_hash(f"{cluster} {alert.event} {alert.subject} {alert.occurrence}"),
        "cluster": cluster,
        "node": node,
        "time": round(now, 3),
    }
    chosen = settings.body or preset_for(settings.to)
    template = PRESETS.get(chosen, chosen)
    markdown = _MARKDOWN.sub(r"\\\g<0>", line)
    body = fill(template, {**document, "plain": _shortened(line), "markdown": _shortened(markdown)})
    if not is_json(template):
        return Payload(body.encode(), "text/plain; charset=utf-8")
    if chosen in PRESETS:
        body = json.dumps(document | json.loads(body))
    return Payload(body.encode())


def _shortened(text: str) -> str:
    return text.encode()[:CHAT_BYTES_MAX].decode(errors="ignore")
