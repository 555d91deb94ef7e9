"""Each provider's credential sources, tested against a mock issuer on loopback, and their use with S3."""

import base64
import json
import os
import shlex
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch
from urllib.parse import parse_qsl

import pytest
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import padding, rsa

from node.external.objectstore.credentials import aws, google, microsoft, renewal, sources
from node.external.objectstore.credentials.renewal import Credential
from node.external.objectstore.locations import read_location
from node.external.objectstore.opening import open_bucket
from node.external.objectstore.session import Request
from node.external.objectstore.values import BucketUnavailableError, BucketUnusableError
from tests.support.paths import ROOT
from tests.support.servers.buckets import CLOSED
from tests.support.servers.gates import KEY, SECRET, Asked, Gate, Reply, error, is_signed
from tests.support.servers.tls import new_certificate, relay, serving

EMPTY = b"<ListBucketResult/>"
ROLE = "arn:aws:iam::123456789012:role/a"
NO_WAY = {"http_proxy": "http://127.0.0.1:0"}  # a metadata service must be asked directly
# azure-identity and botocore leave their connections to the garbage collector.
pytestmark = [
    pytest.mark.filterwarnings("ignore::ResourceWarning", "ignore::pytest.PytestUnraisableExceptionWarning"),
    pytest.mark.system,
]


class Issuer:
    """A mock metadata service, token server and empty store. It accepts only correct requests."""

    def __init__(self, home: Path) -> None:
        self.gate, self.token, self.lasts_seconds = Gate(0, "s3"), "first", 3600
        self.forms: list[dict[str, str]] = []
        self.gate.rule = lambda asked, _: self._answer(asked)
        url = self.gate.url
        self.env = {
            "GCE_METADATA_IP": url.removeprefix("http://"),
            "HOME": str(home),
            "PATH": str(home),
            "AWS_EC2_METADATA_SERVICE_ENDPOINT": url,
            "AWS_METADATA_SERVICE_TIMEOUT": "60",
            "AWS_ENDPOINT_URL": url,
            "GCE_METADATA_HOST": url.removeprefix("http://"),
            "AZURE_POD_IDENTITY_AUTHORITY_HOST": url,
        }

    def _answer(self, asked: Asked) -> Reply:
        ends = datetime.fromtimestamp(time.time() + self.lasts_seconds, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
        keys = {"AccessKeyId": KEY, "SecretAccessKey": SECRET, "Token": self.token, "Expiration": ends}
        token = {"access_token": self.token, "expires_in": self.lasts_seconds, "token_type": "Bearer"}
        bearer = Reply(200, {"content-type": "application/json"}, json.dumps(token).encode())
        said = asked.headers.get
        self.forms.append(form := dict(parse_qsl(asked.body.decode())))
        match asked.method, asked.key:
            case "PUT", "latest/api/token" if said("x-aws-ec2-metadata-token-ttl-seconds"):
                return Reply(200, {}, b"session")
            case "GET", "latest/meta-data/iam/security-credentials/" if said("x-aws-ec2-metadata-token") == "session":
                return Reply(200, {}, b"role")
            case "GET", "latest/meta-data/iam/security-credentials/role" if said("x-aws-ec2-metadata-token"):
                return Reply(200, {}, json.dumps(keys).encode())
            case "GET", "container" if said("authorization") == "word":
                return Reply(200, {}, json.dumps(keys).encode())
            case "POST", "" if form.get("WebIdentityToken") == "word" or is_signed(asked, "sts"):
                rows = "".join(f"<{k}>{v}</{k}>" for k, v in (keys | {"SessionToken": self.token}).items())
                result = f"<{form['Action']}Result><Credentials>{rows}</Credentials></{form['Action']}Result>"
                return Reply(200, {}, f"<Response>{result}</Response>".encode())
            case "GET", "tenant/v2.0/.well-known/openid-configuration":
                base = f"https://{said('host')}/tenant"
                urls = {f"{name}_endpoint": f"{base}/oauth2/v2.0/{name}" for name in ("authorization", "token")}
                return Reply(200, bearer.headers, json.dumps({**urls, "issuer": f"{base}/v2.0"}).encode())
            case "GET", "computeMetadata/v1/instance/service-accounts/default/token" if said("metadata-flavor"):
                return bearer
            case "GET", "metadata/identity/oauth2/token" if said("metadata") == "true":
                return bearer
            case "POST", "token" | "tenant/oauth2/v2.0/token":
                return bearer
            case "GET", "" if said("metadata-flavor"):
                return Reply(200, {"metadata-flavor": "Google"})
            case "GET", "bucket":
                return self.gate._refusal(asked) or Reply(200, {}, EMPTY)
        return error(403, "Forbidden")


@pytest.fixture
def issuer(tmp_path: Path) -> Iterator[Issuer]:
    made = Issuer(tmp_path)
    with patch.dict(os.environ, made.env, clear=True):  # the libraries read the environment of the process
        yield made
    made.gate.close()


@pytest.fixture
def pauses(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """Record the libraries' pauses between attempts, instead of waiting."""
    seconds: list[float] = []
    monkeypatch.setattr("google.auth._exponential_backoff.time", SimpleNamespace(sleep=seconds.append))
    monkeypatch.setattr("azure.core.pipeline.transport.HttpTransport.sleep", lambda _, pause: seconds.append(pause))
    monkeypatch.setattr("google.auth.compute_engine._metadata.detect_gce_residency_linux", lambda: False)
    return seconds


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """Let a test put the clock of the cache `ahead`, in seconds."""
    made = SimpleNamespace(ahead=0.0)
    made.time = lambda: time.time() + made.ahead
    made.monotonic = lambda: time.monotonic() + made.ahead
    monkeypatch.setattr(renewal, "time", made)
    return made


def within(more: dict[str, str], lookup: Callable[[Mapping[str, str]], Credential]) -> Credential:
    with patch.dict(os.environ, more):
        return lookup(os.environ)


def of_aws(env: Mapping[str, str]) -> Credential:
    return aws.credential(aws.Settings(env))


def program(folder: Path, name: str, prints: str) -> None:
    (folder / name).write_text(f"#!/bin/sh\necho {shlex.quote(prints)}\n")
    (folder / name).chmod(0o755)


PROFILES = f"""\ufeff[default]\r
region = eu-west-1\r
[profile role]
role_arn = {ROLE}
source_profile = keys
role_session_name = alice
duration_seconds = 7200
[profile "my lab"]
aws_access_key_id = {KEY}
aws_secret_access_key = {SECRET}
[profile virtual]
endpoint_url = https://store.invalid
s3 =
  addressing_style = virtual
[profile of-machine]
role_arn = {ROLE}
credential_source = Ec2InstanceMetadata
[profile program]
credential_process = {sys.executable} -c 'print(open("HOME/printed").read())'
[profile login]
login_session = firm
[profile circle]
role_arn = {ROLE}
source_profile = circle
[profile minio]
services = mine
[services mine]
s3 =
  endpoint_url = http://127.0.0.1:9
"""
PRINTED = json.dumps({"Version": 1, "AccessKeyId": KEY, "SecretAccessKey": SECRET, "SessionToken": "printed"})


@pytest.fixture
def home(tmp_path: Path) -> Path:
    (tmp_path / ".aws").mkdir()
    (tmp_path / ".aws/config").write_text(PROFILES.replace("HOME", str(tmp_path)), newline="")
    (tmp_path / ".aws/credentials").write_text(f"[keys]\naws_access_key_id={KEY}\naws_secret_access_key = {SECRET} \n")
    (tmp_path / "printed").write_text(PRINTED)
    (tmp_path / "word").write_text("word\n")
    program(tmp_path, "aws", PRINTED)
    return tmp_path


@pytest.mark.ci
@pytest.mark.parametrize(
    ("more", "token"),
    [
        (NO_WAY | {"AWS_PROFILE": ""}, "first"),
        ({"AWS_PROFILE": "my lab"}, ""),
        ({"AWS_ACCESS_KEY_ID": f"{KEY}\r", "AWS_SECRET_ACCESS_KEY": SECRET, "AWS_SESSION_TOKEN": "own"}, "own"),
        ({"AWS_PROFILE": "keys"}, ""),
        ({"AWS_PROFILE": "role"}, "first"),
        ({"AWS_PROFILE": "of-machine"}, "first"),
        ({"AWS_PROFILE": "program"}, "printed"),
        ({"AWS_PROFILE": "login"}, "printed"),
        ({"AWS_WEB_IDENTITY_TOKEN_FILE": "HOME/word", "AWS_ROLE_ARN": ROLE, **CLOSED}, "first"),
        (
            {
                "AWS_CONTAINER_CREDENTIALS_FULL_URI": "URL/container",
                "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE": "HOME/word",
                **CLOSED,
            },
            "first",
        ),
    ],
)
def test_aws_credentials_are_found(issuer: Issuer, home: Path, more: dict[str, str], token: str) -> None:
    given = {name: value.replace("HOME", str(home)).replace("URL", issuer.gate.url) for name, value in more.items()}
    assert within(given, of_aws) == Credential(KEY, SECRET, token)


def test_a_profiles_role_precedes_the_web_identity_and_survives_throttling(issuer: Issuer, home: Path) -> None:
    throttled = b"<ErrorResponse><Error><Code>Throttling</Code></Error></ErrorResponse>"
    issuer.gate.fail(1, Reply(400, {}, throttled))
    pod = {"AWS_WEB_IDENTITY_TOKEN_FILE": str(home / "word"), "AWS_ROLE_ARN": f"{ROLE}-pod"}
    assert time.time() < within(pod | {"AWS_PROFILE": "role"}, of_aws).expires < time.time() + 7200
    assert issuer.forms[-1].items() >= {"RoleArn": ROLE, "RoleSessionName": "alice", "DurationSeconds": "7200"}.items()


def test_plain_keys_load_no_library(issuer: Issuer, home: Path) -> None:
    program = """if True:
        import os, sys
        import node.external.objectstore.opening
        from node.external.objectstore.credentials import aws, google, microsoft
        aws.credential(aws.Settings(os.environ, "keys")), aws.credential(aws.Settings(os.environ))
        google.credential(os.environ), microsoft.Settings(os.environ, "firm").credential()
        print(*(name for name in ("botocore", "google.auth", "azure.identity", "requests") if name in sys.modules))"""
    names = (
        "AWS_ACCESS_KEY_ID",
        "AWS_SECRET_ACCESS_KEY",
        "GS_ACCESS_KEY_ID",
        "GS_SECRET_ACCESS_KEY",
        "AZURE_STORAGE_KEY",
    )
    env = issuer.env | dict.fromkeys(names, "a2V5")
    assert subprocess.check_output([sys.executable, "-c", program], env=env, cwd=ROOT) == b"\n"


@pytest.mark.parametrize(
    ("more", "words"),
    [
        (CLOSED, "there are no credentials for S3"),
        ({"AWS_ACCESS_KEY_ID": KEY}, "only one of"),
        ({"AWS_PROFILE": "circle"}, "Infinite loop"),
        ({"AWS_SHARED_CREDENTIALS_FILE": "HOME/word"}, "not a valid INI file"),
    ],
)
def test_credential_errors_are_reported_without_any_request(
    issuer: Issuer, home: Path, more: dict[str, str], words: str
) -> None:
    given = {name: value.replace("HOME", str(home)) for name, value in more.items()}
    with pytest.raises(BucketUnusableError, match=words):
        within(given, of_aws)
    assert issuer.gate.seen == []


def test_the_endpoint_follows_from_region_bucket_name_and_profile(home: Path) -> None:
    """The requests are built but not sent."""

    def place(url: str, **stated: str) -> str:
        env = {"HOME": str(home), "AZURE_STORAGE_ACCOUNT": "firm"}
        bucket = open_bucket(read_location(url, **stated), env=env, anonymous=True)
        return "".join(bucket.signed(Request("GET", "a b"), 0)[:2])

    assert place("s3://plain") == "https://plain.s3.eu-west-1.amazonaws.com/a%20b"
    assert place("s3://a.b", region="us-west-2") == "https://s3.us-west-2.amazonaws.com/a.b/a%20b"
    assert place("s3://plain", profile="minio") == "http://127.0.0.1:9/plain/a%20b"
    assert place("s3://plain", profile="virtual") == "https://plain.store.invalid/a%20b"
    assert place("s3://plain", endpoint="cwobject.com") == "https://plain.cwobject.com/a%20b"
    assert place("s3://plain", profile="virtual", endpoint="http://127.0.0.1:9") == "http://127.0.0.1:9/plain/a%20b"
    assert place("gs://plain") == "https://storage.googleapis.com/plain/a%20b"
    assert place("az://plain") == "https://firm.blob.core.windows.net/plain/a%20b"
    assert place("https://other.blob.core.windows.net/plain/x") == "https://other.blob.core.windows.net/plain/a%20b"


@pytest.mark.ci
def test_credentials_that_expire_during_use_are_renewed(issuer: Issuer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(renewal, "REST_SECONDS", 0)
    with open_bucket(read_location("s3://bucket"), env=issuer.env) as bucket:
        for token in ("first", "second", "third"):
            issuer.token = issuer.gate.token = token
            assert list(bucket.objects("")) == []
        assert bucket.control.retries == 2
        issuer.gate.token = "one that the issuer does not have"
        with pytest.raises(BucketUnusableError, match="400 ExpiredToken"):
            list(bucket.objects(""))


@pytest.mark.parametrize("seconds", [-7200, 7200])
def test_clock_skew_is_corrected_from_the_stores_date(issuer: Issuer, seconds: int) -> None:
    issuer.gate.clock_seconds = seconds
    with open_bucket(read_location("s3://bucket"), env=issuer.env) as bucket:
        assert [list(bucket.objects("")) for _ in range(3)] == [[], [], []]
        assert bucket.control.retries == 1


def test_a_wrong_region_is_corrected_by_the_store(issuer: Issuer) -> None:
    moved = error(400, "AuthorizationHeaderMalformed", x_amz_bucket_region="eu-north-1")
    issuer.gate.fail(9, moved, lambda asked: "/us-east-1/" in asked.headers.get("authorization", ""))
    with open_bucket(read_location("s3://bucket"), env=issuer.env) as bucket:
        assert list(bucket.objects("")) == []
    assert "/eu-north-1/" in issuer.gate.seen[-1].headers["authorization"]


@pytest.mark.ci
def test_googles_credentials_are_found(issuer: Issuer, tmp_path: Path) -> None:
    key, path, url = rsa.generate_private_key(65537, 2048), tmp_path / "key.json", f"{issuer.gate.url}/token"
    pem = key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    env = issuer.env | {"GOOGLE_APPLICATION_CREDENTIALS": str(path)}
    assert within(NO_WAY, google.credential).token == "first"

    account = {"type": "service_account", "client_email": "a@b", "private_key": pem.decode(), "token_uri": url}
    path.write_text(json.dumps(account))
    assert google.credential(env).token == "first"
    text, _, proof = issuer.forms[-1]["assertion"].rpartition(".")
    key.public_key().verify(base64.urlsafe_b64decode(proof + "=="), text.encode(), padding.PKCS1v15(), hashes.SHA256())
    assert json.loads(base64.urlsafe_b64decode(text.split(".")[1] + "=="))["iss"] == "a@b"

    user = {"client_id": "i", "client_secret": "s", "refresh_token": "r"}
    path.write_text(json.dumps({"type": "authorized_user", "token_uri": url, **user}))
    assert (google.credential(env).token, issuer.forms[-1]) == ("first", {"grant_type": "refresh_token", **user})

    (tmp_path / "subject").write_text("word")
    pool = {"type": "external_account", "audience": "pool", "subject_token_type": "jwt", "token_url": url}
    path.write_text(json.dumps(pool | {"credential_source": {"file": str(tmp_path / "subject")}}))
    assert (google.credential(env).token, issuer.forms[-1]["subject_token"]) == ("first", "word")

    path.write_text(json.dumps(account | {"private_key": "cut off"}))
    with pytest.raises(BucketUnusableError, match="incomplete, damaged"):
        google.credential(env)
    program(tmp_path, "gcloud", "printed")
    path.write_text(json.dumps({"type": "a later type"}))
    assert google.credential(env).token == google.credential(issuer.env | CLOSED).token == "printed"


@pytest.mark.ci
def test_azures_credentials_are_found(issuer: Issuer, home: Path, pauses: list[float]) -> None:
    def found(account: str = "", **more: str) -> Credential:
        more |= {"AZURE_STORAGE_ACCOUNT": "firm"}
        return within(more, lambda env: microsoft.Settings(env, account).credential())

    assert found(AZURE_STORAGE_KEY="a2V5") == Credential("firm", "a2V5")
    assert found("other", AZURE_STORAGE_KEY="a2V5") == found(**NO_WAY) == Credential(token="first")
    assert found(AZURE_STORAGE_SAS_TOKEN="?sv=1&sig=a%2B") == Credential(query="sv=1&sig=a%2B")
    with patch.dict(os.environ, PATH=os.defpath):
        certificate = new_certificate(home)
    with serving(lambda client: relay(client, int(issuer.gate.url.rpartition(":")[2])), certificate) as port:
        principal = {"AZURE_TENANT_ID": "tenant", "AZURE_CLIENT_ID": "i", "SSL_CERT_FILE": str(certificate)}
        principal["AZURE_AUTHORITY_HOST"] = f"https://127.0.0.1:{port}"
        assert (found(**principal, AZURE_CLIENT_SECRET="s").token, issuer.forms[-1]["client_secret"]) == ("first", "s")
        assert found(**principal, AZURE_FEDERATED_TOKEN_FILE=str(home / "word")).token == "first"
        assert issuer.forms[-1]["client_assertion"].strip() == "word"
        issuer.gate.down = True
        with pytest.raises(BucketUnavailableError):
            found(**principal, AZURE_CLIENT_SECRET="s")
    with pytest.raises(BucketUnusableError, match="no credentials for Azure"):
        found()
    program(home, "az", json.dumps({"accessToken": "printed", "expires_on": int(time.time()) + 3600}))
    assert found().token == "printed"


# --- a metadata service that is late or absent ---

SILENCE = Reply(200, cut_at=-1)


def of_azure(env: Mapping[str, str]) -> Credential:
    return microsoft.Settings(env, "firm").credential()


@pytest.mark.parametrize(
    ("lookup", "more", "failures", "reply"),
    [
        (google.credential, {}, 4, SILENCE),
        (google.credential, {}, 4, Reply(503)),
        (google.credential, {"GCE_METADATA_HOST": ""}, 2, SILENCE),  # the probes go to GCE_METADATA_IP
        (of_azure, {}, 3, SILENCE),
        *((of_azure, {}, 5, Reply(status)) for status in (404, 410, 429, 503)),
        (of_aws, {"AWS_METADATA_SERVICE_NUM_ATTEMPTS": "3"}, 2, SILENCE),
    ],
)
def test_a_late_metadata_service_is_awaited(
    issuer: Issuer, pauses: list[float], lookup: Callable, more: dict[str, str], failures: int, reply: Reply
) -> None:
    issuer.gate.fail(failures, reply)
    assert within(more, lookup).token == "first"
    assert sum(pauses) < sources.LOOKUP_SECONDS


def test_a_google_machine_awaits_its_service_without_a_probe(issuer: Issuer, pauses: list[float]) -> None:
    issuer.gate.fail(4, SILENCE)
    with patch("google.auth.compute_engine._metadata.detect_gce_residency_linux", lambda: True):
        assert within({"GCE_METADATA_HOST": ""}, google.credential).token == "first"


@pytest.mark.parametrize("lookup", [google.credential, of_azure])
def test_a_metadata_service_that_stays_busy_is_a_transient_failure(
    issuer: Issuer, pauses: list[float], lookup: Callable
) -> None:
    issuer.gate.fail(99, Reply(503))
    with pytest.raises(BucketUnavailableError, match="the metadata service"):
        within({}, lookup)


@pytest.mark.parametrize(
    ("lookup", "more", "reply", "requests"),
    [
        (google.credential, {"GCE_METADATA_HOST": ""}, SILENCE, 3),
        (google.credential, {"GCE_METADATA_HOST": ""}, Reply(401), 1),  # the service of another cloud
        (google.credential, {}, Reply(404), 1),  # the machine has no service account
        (of_azure, {}, SILENCE, 4),
        (of_azure, {}, Reply(400, {}, b'{"error": "invalid_request"}'), 1),  # the machine has no identity
        (of_aws, {}, SILENCE, 2),
    ],
)
def test_a_machine_without_an_identity_fails_soon_and_says_what_to_set(
    issuer: Issuer, pauses: list[float], lookup: Callable, more: dict[str, str], reply: Reply, requests: int
) -> None:
    issuer.gate.fail(99, reply)
    with pytest.raises(BucketUnusableError, match=r"there are no credentials for \w+: set "):
        within(more, lookup)
    assert len(issuer.gate.seen) == requests
    assert sum(pauses) < 5


def test_a_workstation_with_gcloud_probes_once(issuer: Issuer, pauses: list[float], tmp_path: Path) -> None:
    issuer.gate.fail(99, SILENCE)
    program(tmp_path, "gcloud", "printed")
    assert within({"GCE_METADATA_HOST": ""}, google.credential).token == "printed"
    assert len(issuer.gate.seen) == 1


# --- renewal ---

PATIENCE_SECONDS = 30


def await_renewals() -> None:
    for thread in threading.enumerate():
        if thread.name == "renewal":
            thread.join(PATIENCE_SECONDS)


def is_lookup(asked: Asked) -> bool:
    return asked.key.startswith("latest/")


def test_a_slow_early_renewal_blocks_no_request(issuer: Issuer, clock: SimpleNamespace) -> None:
    asked, released = threading.Event(), threading.Event()

    def slowly(request: Asked, _: object) -> Reply:
        asked.set()
        released.wait(PATIENCE_SECONDS)
        return issuer._answer(request)

    def token_in_use() -> str:
        assert list(bucket.objects("")) == []
        return [each for each in issuer.gate.seen if not is_lookup(each)][-1].headers["x-amz-security-token"]

    with open_bucket(read_location("s3://bucket"), env=issuer.env) as bucket:
        assert token_in_use() == "first"
        issuer.gate.fail(1, slowly, is_lookup)
        issuer.token, issuer.lasts_seconds = "second", 7200
        clock.ahead = 3600 - 14 * 60
        assert [token_in_use() for _ in range(3)] == ["first"] * 3
        assert asked.wait(PATIENCE_SECONDS)
        released.set()
        await_renewals()
        assert (token_in_use(), bucket.control.retries) == ("second", 0)
    assert [each.key for each in issuer.gate.seen].count("latest/api/token") == 2


def test_a_failing_renewal_fails_no_request_before_the_expiry(issuer: Issuer, clock: SimpleNamespace) -> None:
    credentials = renewal.Credentials(lambda: of_aws(issuer.env))
    first = credentials.current()
    issuer.gate.rule = lambda *_: Reply(500)

    def lookups_at(seconds: float) -> int:
        clock.ahead = seconds
        issuer.gate.seen.clear()
        assert credentials.current() == first
        await_renewals()
        return [each.key for each in issuer.gate.seen].count("latest/api/token")

    assert [lookups_at(seconds) for seconds in (2000, 2800, 2801, 2900, 3500)] == [0, 1, 0, 1, 1]
    clock.ahead = 3601
    with pytest.raises(BucketUnusableError):
        credentials.current()


def test_the_lookup_after_a_rejection_blocks_no_other_request() -> None:
    asked, released = threading.Event(), threading.Event()
    tokens = ["second", "first"]

    def find() -> Credential:
        if len(tokens) == 1:
            asked.set()
            released.wait(PATIENCE_SECONDS)
        return Credential(token=tokens.pop())

    credentials = renewal.Credentials(find)
    with ThreadPoolExecutor(1) as thread:
        rejected = thread.submit(lambda: credentials.current() and credentials.renew())
        assert asked.wait(PATIENCE_SECONDS)
        assert credentials.current().token == "first"
        released.set()
        assert rejected.result()
    assert (credentials.renew(), credentials.current().token) == (True, "second")


@pytest.mark.parametrize("lasts_seconds", [600, -7200], ids=["short-lived", "the clock is ahead"])
def test_credentials_that_seem_due_at_once_are_not_renewed_for_every_request(
    clock: SimpleNamespace, lasts_seconds: int
) -> None:
    found: list[Credential] = []
    credentials = renewal.Credentials(
        lambda: found.append(Credential(expires=clock.time() + lasts_seconds)) or found[-1]
    )
    for clock.ahead in (0, 5, 10, 400, 405):
        credentials.current()
        await_renewals()
    assert len(found) == 2


def test_the_region_is_found_although_a_rejected_head_names_none(issuer: Issuer) -> None:
    def answer(asked: Asked, _: object) -> Reply:
        if "/eu-north-1/" in asked.headers["authorization"]:
            return Reply(404, {}) if asked.method == "HEAD" else Reply(200, {}, EMPTY)
        return Reply(400, {}, b"" if asked.method == "HEAD" else b"<Error><Region>eu-north-1</Region></Error>")

    issuer.gate.rule = answer
    env = issuer.env | {"AWS_ACCESS_KEY_ID": KEY, "AWS_SECRET_ACCESS_KEY": SECRET}
    with open_bucket(read_location("s3://bucket"), env=env) as bucket:
        assert bucket.stat("absent") is None


@pytest.mark.usefixtures("pauses")
@pytest.mark.parametrize(("status", "raised"), [(503, BucketUnavailableError), (400, BucketUnusableError)])
def test_only_an_outage_of_googles_token_server_is_transient(
    issuer: Issuer, tmp_path: Path, status: int, raised: type[Exception]
) -> None:
    user = {"type": "authorized_user", "client_id": "i", "client_secret": "s", "refresh_token": "r"}
    (tmp_path / "key.json").write_text(json.dumps(user | {"token_uri": f"{issuer.gate.url}/token"}))
    issuer.gate.rule = lambda asked, _: Reply(status, {}, b'{"error": "refused"}')
    with pytest.raises(raised, match="refused") as failure:
        google.credential(issuer.env | {"GOOGLE_APPLICATION_CREDENTIALS": str(tmp_path / "key.json")})
    assert failure.type is raised
