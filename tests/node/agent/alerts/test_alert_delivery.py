"""Payloads reach a webhook or a command, stay text, and no failure reveals the receiver."""

import asyncio
import json
import re
import socket
import ssl
import subprocess
from dataclasses import replace
from pathlib import Path
from random import Random

import psutil
import pytest

from node.agent.alerts import delivery
from node.agent.alerts.payload import Payload, payload_of
from node.agent.alerts.settings import TO_VARIABLE, Settings
from node.base.host import trust_store
from node.run.checkpoint.environment import inherited
from protocol.alerts.sender import Failure
from protocol.alerts.values import MESSAGE_BYTES_MAX, Event, Notice, Problem, new_alert
from tests.support.clusters.agents import tool
from tests.support.servers.webhooks import SECRET, Webhook

HOSTILE = (
    *("\x1b[2J", "\x1b]0;title\x07", "\x9b31m", "\r", "\n", "\0", "\u202e", "\u2028", "\udcff", "\ud800"),
    *("<script>", "<!channel>", "<https://example.com|x>", "&lt;", "@everyone", "[x](y)", "www.example.com", "*", "é"),
)


def deliver(to: str, payload: bytes = b"{}") -> Failure | None:
    return asyncio.run(delivery.deliver(Settings(to), Payload(payload)))


@pytest.mark.parametrize("seed", range(20))
def test_any_text_is_harmless_in_a_payload(seed: int) -> None:
    random = Random(seed)
    subject, message = ("".join(random.choices(HOSTILE, k=random.choice((5, 50, 500)))) for _ in range(2))
    notice = Notice(new_alert(Event.RUN_NOT_DURABLE, subject, message, subject))
    document = json.loads(payload_of(Settings(), notice, "fleet", "a", 0.0).body.decode("ascii"))
    assert document["mrkdwn"] is False
    assert (document["message"] + document["subject"] + document["text"].replace("\u200b", "")).isprintable()
    assert len(document["message"].encode()) <= MESSAGE_BYTES_MAX
    assert not re.search(r"[<>]|&(?!amp;|lt;|gt;)|@\w|://|\]\(|example\.com", document["text"])


def test_a_chat_gets_no_remedy_with_invisible_characters() -> None:
    remedy = "spore config set kinds.game.expire_after 7d"
    alert = new_alert(Event.HOLDER_FULL, "a", f"a is full; run `{remedy}`")
    notice = Notice(replace(alert, problem=Problem(Event.HOLDER_FULL, "a", "a is full", remedy)))
    document = json.loads(payload_of(Settings(), notice, "fleet", "a", 0.0).body)
    assert (document["text"], document["remedy"]) == ("spore (fleet): a is full; run `spore doctor`", remedy)


def test_an_ordinary_message_is_unchanged_and_a_recovery_has_the_id_of_its_alert() -> None:
    alert = new_alert(Event.RUN_FAILED, "llama3.1", "llama3.1 has failed")
    first, second = (
        json.loads(payload_of(Settings(), Notice(alert, is_over), "fleet", "a", 0.0).body) for is_over in (False, True)
    )
    assert (first["text"], first["status"]) == ("spore (fleet): llama3.1 has failed", "firing")
    assert (second["text"], second["status"]) == ("spore (fleet): resolved: llama3.1 has failed", "resolved")
    assert first["id"] == second["id"]


def test_a_webhook_gets_json_at_exactly_its_url() -> None:
    with Webhook() as webhook:
        assert deliver(f"{webhook.url}?sig=a%2Fb") is None
    assert webhook.requests == [(f"/{SECRET}?sig=a%2Fb", "application/json", b"{}")]


@pytest.mark.costly
def test_a_refusal_names_only_its_status_and_a_redirect_is_not_followed() -> None:
    with Webhook() as webhook:
        webhook.refusals += [(429, {"Retry-After": "7"}), (503, {"Retry-After": "soon"})]
        webhook.refusals += [(307, {"Location": webhook.url})]
        assert deliver(webhook.url) == Failure("the webhook answered with HTTP status 429", 7_000)
        assert deliver(webhook.url) == Failure("the webhook answered with HTTP status 503")
        assert deliver(webhook.url) == Failure("the webhook answered with HTTP status 307")
        without_tls = deliver(webhook.url.replace("http:", "https:"))
        assert without_tls == Failure("the webhook cannot be reached: the TLS handshake failed")
    assert deliver(webhook.url) == Failure("the webhook cannot be reached: Connection refused")
    assert not webhook.received


@pytest.mark.costly
def test_a_python_without_authorities_verifies_a_webhook_with_the_systems(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    key, certificate = tmp_path / "key.pem", tmp_path / "certificate.pem"
    request = "req -x509 -nodes -newkey rsa:2048 -subj /CN=webhook -addext subjectAltName=IP:127.0.0.1"
    subprocess.run([tool("openssl"), *request.split(), "-keyout", key, "-out", certificate], check=True)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(certificate, key)
    monkeypatch.setenv("SSL_CERT_FILE", "/dev/null/none")
    monkeypatch.setenv("SSL_CERT_DIR", "/dev/null/none")
    with Webhook(tls) as webhook:
        assert deliver(webhook.url) == Failure("the webhook cannot be reached: its certificate is not trusted")
        monkeypatch.setattr(trust_store, "SYSTEM_FILES", (str(certificate),))
        assert deliver(webhook.url) is None


def test_a_webhook_that_never_answers_is_given_up(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(delivery, "DELIVERY_MS_MAX", 200)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        failure = deliver(f"http://127.0.0.1:{silent.getsockname()[1]}/{SECRET}")
    assert failure == Failure("the webhook did not finish within 0.2 s")


def test_the_trainer_does_not_get_the_url(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(TO_VARIABLE, f"https://example.com/{SECRET}")
    assert TO_VARIABLE not in inherited()


def test_a_command_reads_the_payload_and_no_shell_does(tmp_path: Path) -> None:
    payload = json.dumps({"text": f"$(touch {tmp_path}/ran)"}).encode()
    assert deliver(f"/usr/bin/env tee '{tmp_path}/a b'", payload) is None
    assert {path.name: path.read_bytes() for path in tmp_path.iterdir()} == {"a b": payload + b"\n"}
    assert deliver("/bin/sh -c 'exit 3'") == Failure("the command exited with 3")
    assert deliver(f"{tmp_path}/{SECRET}") == Failure("the command cannot be started: No such file or directory")


def test_a_command_that_hangs_is_killed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(delivery, "DELIVERY_MS_MAX", 200)
    before = set(psutil.Process().children())
    assert deliver("/bin/sleep 60") == Failure("the command did not finish within 0.2 s")
    assert set(psutil.Process().children()) <= before
