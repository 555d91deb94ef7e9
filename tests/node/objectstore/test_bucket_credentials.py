"""Each provider's credential sources, tested against a mock issuer on loopback, and their use with S3."""

import base64
import hashlib
import hmac
import json
import os
import shlex
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from datetime import UTC, datetime
from pathlib import Path
from tempfile import TemporaryDirectory
from types import SimpleNamespace
from unittest.mock import patch
from urllib.parse import parse_qsl

import pytest
from botocore.credentials import RefreshableCredentials
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import padding, rsa

from node.objectstore import gcs, session
from node.objectstore.locations import read_location
from node.objectstore.opening import open_bucket
from node.objectstore.transport import Transport
from node.objectstore.values import (
    BucketCredentialsError,
    BucketDeniedError,
    BucketError,
    BucketUnavailableError,
    BucketUnusableError,
    RequestAbortedError,
    RequestControl,
)
from tests.support.paths import ROOT
from tests.support.servers.buckets import CLOSED
from tests.support.servers.gates import KEY, SECRET, Asked, Gate, Reply, error, is_signed
from tests.support.servers.tls import new_certificate, relay, serving

EMPTY = b"<ListBucketResult/>"
GCE = "google.auth.compute_engine._metadata"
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
            case "GET", path if path.startswith("computeMetadata/") and said("metadata-flavor"):
                return bearer if path.endswith("/token") else Reply(200, bearer.headers, b'{"email": "a@b"}')
            case "GET", "metadata/identity/oauth2/token" if said("metadata") == "true":
                return bearer
            case "POST", "token" | "tenant/oauth2/v2.0/token":
                return bearer
            case "GET", "" if said("metadata-flavor"):
                return Reply(200, {"metadata-flavor": "Google"})
            case "GET", "azure" | "google" as name:
                listing = b"<EnumerationResults><Blobs/></EnumerationResults>" if name == "azure" else EMPTY
                return Reply(200, {"content-type": "text/xml"}, listing)
            case "GET", "bucket":
                return self.gate._refusal(asked) or Reply(200, {}, EMPTY)
        return error(403, "Forbidden")


@pytest.fixture
def issuer(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Issuer]:
    made = Issuer(tmp_path)
    # google-auth reads this variable when it is imported.
    monkeypatch.setattr(f"{GCE}._GCE_METADATA_HOST", made.env["GCE_METADATA_HOST"])
    with patch.dict(os.environ, made.env, clear=True):  # the libraries read the environment of the process
        yield made
    made.gate.close()


@pytest.fixture
def pauses(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """Record the libraries' pauses between attempts, instead of waiting."""
    seconds: list[float] = []
    monkeypatch.setattr("google.auth._exponential_backoff.time", SimpleNamespace(sleep=seconds.append))
    monkeypatch.setattr("azure.core.pipeline.transport.HttpTransport.sleep", lambda _, pause: seconds.append(pause))
    monkeypatch.setattr("google.auth.compute_engine.detect_gce_residency_linux", lambda: False)
    monkeypatch.setattr(gcs, "PROBE_PAUSE_SECONDS", 0)
    return seconds


def signed_listing(issuer: Issuer, url: str, more: Mapping[str, str], endpoint: str = "") -> Asked:
    """List a bucket with more variables in the environment, and return the request that the store got."""
    location = read_location(url, endpoint or issuer.gate.url)
    with patch.dict(os.environ, more), open_bucket(location, RequestControl(patience_seconds=0)) as bucket:
        assert list(bucket.objects("")) == []
    return issuer.gate.seen[-1]


def of_aws(issuer: Issuer, more: Mapping[str, str]) -> str:
    return signed_listing(issuer, "s3://bucket", more).headers.get("x-amz-security-token", "")


def of_google(issuer: Issuer, more: Mapping[str, str]) -> str:
    return signed_listing(issuer, "gs://google", more).headers["authorization"].removeprefix("Bearer ")


def of_azure(issuer: Issuer, more: Mapping[str, str]) -> str:
    """The SDK sends a token only with TLS."""
    with behind_tls(issuer) as (url, certificate):
        asked = signed_listing(issuer, "az://firm@azure", {"SSL_CERT_FILE": certificate, **more}, url)
    return asked.headers["authorization"].removeprefix("Bearer ")


@contextmanager
def behind_tls(issuer: Issuer) -> Iterator[tuple[str, str]]:
    with patch.dict(os.environ, PATH=os.defpath), TemporaryDirectory() as folder:
        certificate = new_certificate(Path(folder))
        os.environ["PATH"] = issuer.env["PATH"]
        with serving(lambda client: relay(client, int(issuer.gate.url.rpartition(":")[2])), certificate) as port:
            yield f"https://127.0.0.1:{port}", str(certificate)


def program(folder: Path, name: str, prints: str) -> None:
    (folder / name).write_text(f"#!/bin/sh\necho {shlex.quote(prints)}\n")
    (folder / name).chmod(0o755)


PROFILES = f"""[default]\r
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
[profile plugin]
s3 =
  endpoint_url = http://127.0.0.1:9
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
    (tmp_path / "word").write_text("word")
    program(tmp_path, "aws", PRINTED)
    return tmp_path


@pytest.mark.main
@pytest.mark.parametrize(
    ("more", "token"),
    [
        ({"AWS_PROFILE": ""}, "first"),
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
    assert of_aws(issuer, given) == token


def test_the_instances_role_is_asked_for_without_the_proxy(issuer: Issuer) -> None:
    with patch.dict(os.environ, NO_WAY), open_bucket(read_location("s3://bucket"), env=issuer.env) as bucket:
        assert list(bucket.objects("")) == []


def test_a_profiles_role_precedes_the_web_identity_and_survives_throttling(issuer: Issuer, home: Path) -> None:
    throttled = b"<ErrorResponse><Error><Code>Throttling</Code></Error></ErrorResponse>"
    issuer.gate.fail(1, Reply(400, {}, throttled))
    pod = {"AWS_WEB_IDENTITY_TOKEN_FILE": str(home / "word"), "AWS_ROLE_ARN": f"{ROLE}-pod"}
    assert of_aws(issuer, pod | {"AWS_PROFILE": "role"}) == "first"
    assert issuer.forms[-2].items() >= {"RoleArn": ROLE, "RoleSessionName": "alice", "DurationSeconds": "7200"}.items()


@pytest.mark.parametrize(
    ("url", "loaded"), [("", ""), ("s3://b", "botocore"), ("gs://b", "botocore"), ("az://firm@b", "azure")]
)
def test_an_sdk_is_imported_only_for_its_scheme(url: str, loaded: str) -> None:
    program = """if True:
        import sys
        from node.objectstore import comparison, copies, features, locations, opening, uploads
        if sys.argv[1]:
            opening.open_bucket(locations.read_location(sys.argv[1]))
        print(*(name for name in ("botocore", "google.auth", "azure") if name in sys.modules))"""
    assert subprocess.check_output([sys.executable, "-c", program, url], cwd=ROOT, text=True).strip() == loaded


@pytest.mark.parametrize(
    ("more", "words"),
    [
        (CLOSED, "there are no credentials for S3"),
        ({"AWS_ACCESS_KEY_ID": KEY}, "Partial credentials"),
        ({"AWS_PROFILE": "circle"}, "Infinite loop"),
        ({"AWS_SHARED_CREDENTIALS_FILE": "HOME/word"}, "Unable to parse"),
        ({"AWS_PROFILE": "absent"}, "no profile absent"),
    ],
)
def test_credential_errors_are_reported_without_any_request(
    issuer: Issuer, home: Path, more: dict[str, str], words: str
) -> None:
    given = {name: value.replace("HOME", str(home)) for name, value in more.items()}
    with pytest.raises(BucketUnusableError, match=words):
        of_aws(issuer, given)
    assert issuer.gate.seen == []


def test_the_endpoint_follows_from_region_bucket_name_and_profile(home: Path) -> None:
    """The requests are built but not sent."""

    def place(url: str, **stated: str) -> str:
        env = {"HOME": str(home), "AZURE_STORAGE_ACCOUNT": "firm"}
        bucket = open_bucket(read_location(url, **stated), env=env, anonymous=True)
        with (
            patch.object(Transport, "send", side_effect=RequestAbortedError("")) as send,
            pytest.raises(RequestAbortedError),
        ):
            bucket.stat("a b")
        return send.call_args.args[0]

    assert place("s3://a.b", endpoint="t3.storage.dev") == "https://t3.storage.dev/a.b/a%20b"
    assert place("s3://plain", endpoint="http://my_store.invalid/x") == "http://my_store.invalid/x/plain/a%20b"
    assert place("s3://plain", profile="plugin") == "http://127.0.0.1:9/plain/a%20b"
    assert place("s3://plain") == "https://plain.s3.eu-west-1.amazonaws.com/a%20b"
    assert place("s3://a.b", region="us-west-2") == "https://s3.us-west-2.amazonaws.com/a.b/a%20b"
    assert place("s3://plain", profile="minio") == "http://127.0.0.1:9/plain/a%20b"
    assert place("s3://plain", profile="virtual") == "https://plain.store.invalid/a%20b"
    assert place("s3://plain", endpoint="cwobject.com") == "https://plain.cwobject.com/a%20b"
    assert place("s3://plain", profile="virtual", endpoint="http://127.0.0.1:9") == "http://127.0.0.1:9/plain/a%20b"
    assert place("gs://plain") == "https://storage.googleapis.com/plain/a%20b"
    assert place("az://plain") == "https://firm.blob.core.windows.net/plain/a%20b"
    assert place("https://other.blob.core.windows.net/plain/x") == "https://other.blob.core.windows.net/plain/a%20b"


@pytest.mark.main
def test_credentials_that_expire_during_use_are_renewed(issuer: Issuer) -> None:
    with open_bucket(read_location("s3://bucket"), env=issuer.env) as bucket:
        for token in ("first", "second", "third"):
            issuer.token = issuer.gate.token = token
            assert list(bucket.objects("")) == []
        assert bucket.control.retries == 2
        issuer.gate.token = "one that the issuer does not have"
        with pytest.raises(BucketCredentialsError, match="400 ExpiredToken"):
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


def service_account(issuer: Issuer) -> tuple[dict[str, str], rsa.RSAPublicKey]:
    key = rsa.generate_private_key(65537, 2048)
    pem = key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    account = {"type": "service_account", "client_email": "a@b", "private_key": pem.decode()}
    return account | {"token_uri": f"{issuer.gate.url}/token"}, key.public_key()


@pytest.mark.main
@pytest.mark.usefixtures("pauses")
def test_googles_credentials_are_found(issuer: Issuer, tmp_path: Path) -> None:
    path, (account, public_key) = tmp_path / "key.json", service_account(issuer)
    env = {"GOOGLE_APPLICATION_CREDENTIALS": str(path)}
    with (
        patch.dict(os.environ, NO_WAY),
        open_bucket(read_location("gs://google", issuer.gate.url), env=issuer.env) as bucket,
    ):
        assert list(bucket.objects("")) == []
    assert issuer.gate.seen[-1].headers["authorization"] == "Bearer first"
    assert of_google(issuer, {"GOOGLE_OAUTH_ACCESS_TOKEN": "own\n"}) == "own"

    path.write_text(json.dumps(account))
    assert of_google(issuer, env) == "first"
    text, _, proof = issuer.forms[-2]["assertion"].rpartition(".")
    public_key.verify(base64.urlsafe_b64decode(proof + "=="), text.encode(), padding.PKCS1v15(), hashes.SHA256())

    (tmp_path / "subject").write_text("word")
    pool = {"type": "external_account", "audience": "pool", "subject_token_type": "jwt"}
    source = {"token_url": account["token_uri"], "credential_source": {"file": str(tmp_path / "subject")}}
    path.write_text(json.dumps(pool | source))
    assert (of_google(issuer, env), issuer.forms[-2]["subject_token"]) == ("first", "word")

    path.write_text(json.dumps(account | {"private_key": "cut off"}))
    with pytest.raises(BucketCredentialsError, match="cannot be obtained") as failure:
        of_google(issuer, env)
    assert "cut off" not in str(failure.value)
    program(tmp_path, "gcloud", "printed")
    assert of_google(issuer, CLOSED) == "printed"


@pytest.mark.parametrize(("folder", "is_named"), [(".config/gcloud", False), ("elsewhere", True)])
def test_googles_default_login_is_found(issuer: Issuer, tmp_path: Path, folder: str, is_named: bool) -> None:
    (tmp_path / folder).mkdir(parents=True)
    (tmp_path / folder / "application_default_credentials.json").write_text(json.dumps(service_account(issuer)[0]))
    named = {"CLOUDSDK_CONFIG": str(tmp_path / folder)} if is_named else {}
    assert of_google(issuer, {"NO_GCE_CHECK": "true", **named}) == "first"
    assert "assertion" in issuer.forms[-2]


def test_an_hmac_key_signs_with_googles_names(issuer: Issuer) -> None:
    """https://cloud.google.com/storage/docs/authentication/signatures"""
    keys = {"GS_ACCESS_KEY_ID": KEY, "GS_SECRET_ACCESS_KEY": SECRET}
    headers = signed_listing(issuer, "gs://google", keys).headers
    scope = f"{headers['x-goog-date'][:8]}/auto/storage/goog4_request"
    names = headers["authorization"].partition("SignedHeaders=")[2].partition(",")[0]
    lines = "".join(f"{name}:{headers[name]}\n" for name in names.split(";"))
    request = f"GET\n/google\nlist-type=2&prefix=\n{lines}\n{names}\nUNSIGNED-PAYLOAD"
    secret = f"GOOG4{SECRET}".encode()
    for word in scope.split("/"):
        secret = hmac.digest(secret, word.encode(), "sha256")
    text = f"GOOG4-HMAC-SHA256\n{headers['x-goog-date']}\n{scope}\n{hashlib.sha256(request.encode()).hexdigest()}"
    proof = hmac.digest(secret, text.encode(), "sha256").hex()
    assert (
        headers["authorization"]
        == f"GOOG4-HMAC-SHA256 Credential={KEY}/{scope}, SignedHeaders={names}, Signature={proof}"
    )
    assert [name for name in headers if name.startswith("x-amz-")] == []


@pytest.mark.ci
@pytest.mark.usefixtures("pauses")
def test_azures_credentials_are_found(issuer: Issuer, home: Path) -> None:
    assert of_azure(issuer, {"AZURE_STORAGE_KEY": "a2V5"}).startswith("SharedKey firm:")
    of_another_account = {"AZURE_STORAGE_KEY": "a2V5", "AZURE_STORAGE_ACCOUNT": "other"}
    assert of_azure(issuer, of_another_account) == of_azure(issuer, NO_WAY) == "first"
    assert signed_listing(issuer, "az://firm@azure", {"AZURE_STORAGE_SAS_TOKEN": "?sv=1&sig=a%2B"}).query["sig"] == "a+"
    with behind_tls(issuer) as (url, certificate):
        principal = {"AZURE_TENANT_ID": "tenant", "AZURE_CLIENT_ID": "i", "AZURE_AUTHORITY_HOST": url}

        def form_with(**more: str) -> dict[str, str]:
            asked = signed_listing(issuer, "az://firm@azure", principal | more | {"SSL_CERT_FILE": certificate}, url)
            assert asked.headers["authorization"] == "Bearer first"
            return issuer.forms[-2]

        assert form_with(AZURE_CLIENT_SECRET="s")["client_secret"] == "s"
        assert form_with(AZURE_FEDERATED_TOKEN_FILE=str(home / "word"))["client_assertion"] == "word"
        issuer.gate.down = True
        with pytest.raises(BucketUnavailableError, match="credentials"):
            form_with(AZURE_CLIENT_SECRET="s")
    with pytest.raises(BucketCredentialsError, match="no credentials for Azure"):
        of_azure(issuer, {})
    issuer.gate.down = False
    program(home, "az", json.dumps({"accessToken": "printed", "expires_on": int(time.time()) + 3600}))
    assert of_azure(issuer, {"AZURE_TOKEN_CREDENTIALS": "dev"}) == "printed"


# --- a metadata service that is late or absent ---

SILENCE = Reply(200, cut_at=-1)
UNNAMED = {"GCE_METADATA_HOST": ""}


@pytest.mark.parametrize(
    ("lookup", "more", "failures", "reply"),
    [
        (of_google, {}, 4, SILENCE),
        (of_google, {}, 4, Reply(503)),
        (of_google, UNNAMED, 2, SILENCE),
        (of_azure, {}, 3, SILENCE),
        *((of_azure, {}, 5, Reply(status)) for status in (404, 410, 429, 503)),
        (of_aws, {"AWS_METADATA_SERVICE_NUM_ATTEMPTS": "3"}, 2, SILENCE),
    ],
)
def test_a_late_metadata_service_is_awaited(
    issuer: Issuer, pauses: list[float], lookup: Callable, more: dict[str, str], failures: int, reply: Reply
) -> None:
    issuer.gate.fail(failures, reply)
    assert lookup(issuer, more) == "first"
    assert sum(pauses) < session.LOOKUP_SECONDS


@pytest.mark.usefixtures("pauses")
@pytest.mark.parametrize("lookup", [of_google, of_azure])
def test_a_metadata_service_that_stays_busy_is_a_transient_failure(issuer: Issuer, lookup: Callable) -> None:
    issuer.gate.fail(99, Reply(503))
    with pytest.raises(BucketUnavailableError, match="metadata service"):
        lookup(issuer, {})


@pytest.mark.parametrize(
    ("lookup", "more", "reply", "requests"),
    [
        (of_google, UNNAMED, SILENCE, 3),
        (of_google, UNNAMED, Reply(401), 1),  # the service of another cloud
        (of_google, {}, Reply(404), 1),  # the machine has no service account
        (of_azure, {}, SILENCE, 4),
        (of_azure, {}, Reply(400, {}, b'{"error": "invalid_request"}'), 1),  # the machine has no identity
        (of_aws, {}, SILENCE, 2),
    ],
)
def test_a_machine_without_an_identity_fails_soon_and_says_what_to_set(
    issuer: Issuer, pauses: list[float], lookup: Callable, more: dict[str, str], reply: Reply, requests: int
) -> None:
    issuer.gate.fail(99, reply)
    with pytest.raises(BucketCredentialsError, match=r"there are no credentials for \w+: set |Status: 404"):
        lookup(issuer, more)
    assert len(issuer.gate.seen) == requests
    assert sum(pauses) < 5


@pytest.mark.usefixtures("pauses")
def test_a_workstation_with_gcloud_probes_once(issuer: Issuer, tmp_path: Path) -> None:
    issuer.gate.fail(1, SILENCE)
    program(tmp_path, "gcloud", "printed")
    assert of_google(issuer, UNNAMED) == "printed"
    assert len(issuer.gate.seen) == 2


@pytest.mark.parametrize("is_aborted", [True, False])
def test_a_lookup_that_hangs_is_abandoned(issuer: Issuer, monkeypatch: pytest.MonkeyPatch, is_aborted: bool) -> None:
    control, released = RequestControl(), threading.Event()

    def hang(asked: Asked, _: object) -> Reply:
        if is_aborted:
            control.abort()
        released.wait(60)
        return issuer._answer(asked)

    monkeypatch.setattr(session, "LOOKUP_SECONDS", 60 if is_aborted else 0.2)
    issuer.gate.fail(1, hang)
    with pytest.raises(RequestAbortedError if is_aborted else BucketCredentialsError):
        open_bucket(read_location("s3://bucket"), control, issuer.env).stat("a")
    released.set()
    for thread in threading.enumerate():  # it must end while the environment points at the mock
        if thread.name == "credentials":
            thread.join()


@pytest.mark.parametrize("url", ["s3://bucket", "gs://google"])
def test_an_abort_ends_the_wait_for_a_renewal(issuer: Issuer, url: str) -> None:
    released, answered = threading.Event(), threading.Event()
    issuer.lasts_seconds = 60  # the SDKs renew such credentials before each request

    def hang(asked: Asked, _: object) -> Reply:
        bucket.control.abort()
        released.wait(10)
        answered.set()
        return issuer._answer(asked)

    with open_bucket(read_location(url, issuer.gate.url), env=issuer.env) as bucket:
        assert list(bucket.objects("")) == []
        issuer.gate.fail(1, hang, lambda asked: "token" in asked.key)
        with pytest.raises(RequestAbortedError):
            list(bucket.objects(""))
        assert not answered.is_set()
    released.set()
    for thread in threading.enumerate():  # it must end while the environment points at the mock
        if thread.name == "credentials":
            thread.join()


@pytest.mark.parametrize(("lasts_seconds", "is_usable"), [(800, True), (60, False)])
def test_credentials_that_last_stay_in_use_while_their_source_is_silent(
    issuer: Issuer, monkeypatch: pytest.MonkeyPatch, lasts_seconds: int, is_usable: bool
) -> None:
    released = threading.Event()

    def hang(asked: Asked, _: object) -> Reply:
        released.wait(60)
        return issuer._answer(asked)

    issuer.lasts_seconds = lasts_seconds
    monkeypatch.setattr(RefreshableCredentials, "refresh_needed", lambda _, within=900: lasts_seconds < within)
    with open_bucket(read_location("s3://bucket"), env=issuer.env) as bucket:
        assert list(bucket.objects("")) == []
        monkeypatch.setattr(session, "LOOKUP_SECONDS", 0.2)
        issuer.gate.fail(9, hang, lambda asked: "token" in asked.key)
        with nullcontext() if is_usable else pytest.raises(BucketCredentialsError, match="does not answer"):
            assert list(bucket.objects("")) == []
    released.set()
    for thread in threading.enumerate():  # it must end while the environment points at the mock
        if thread.name == "credentials":
            thread.join()


def test_keys_region_and_endpoint_need_no_valid_profile(issuer: Issuer) -> None:
    keys = {"AWS_ACCESS_KEY_ID": KEY, "AWS_SECRET_ACCESS_KEY": SECRET, "AWS_PROFILE": "absent"}
    assert of_aws(issuer, keys | {"AWS_REGION": "eu-west-1"}) == ""
    with pytest.raises(BucketUnusableError, match="no profile absent"):
        of_aws(issuer, keys)


def test_new_keys_in_the_file_are_used_after_a_denial(
    issuer: Issuer, home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(session, "RELOAD_SECONDS", 0)
    issuer.gate.fail(9, error(403, "AccessDenied"), lambda asked: "x-amz-security-token" not in asked.headers)
    with open_bucket(read_location("s3://bucket", profile="keys"), env=issuer.env) as bucket:
        assert bucket.unfinished("") is None
        with (home / ".aws/credentials").open("a") as file:
            file.write("aws_session_token = new\n")
        assert list(bucket.objects("")) == []


def test_a_redirect_without_a_region_is_an_error(issuer: Issuer) -> None:
    issuer.gate.fail(99, Reply(301), lambda asked: asked.key.startswith("bucket"))
    with pytest.raises(BucketError, match="cannot be listed: 301"):
        of_aws(issuer, {})
    assert [asked.key for asked in issuer.gate.seen].count("bucket") == 1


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
@pytest.mark.parametrize(("status", "raised"), [(503, BucketUnavailableError), (400, BucketCredentialsError)])
def test_only_an_outage_of_googles_token_server_is_transient(
    issuer: Issuer, tmp_path: Path, status: int, raised: type[Exception]
) -> None:
    (tmp_path / "key.json").write_text(json.dumps(service_account(issuer)[0]))
    issuer.gate.rule = lambda asked, _: Reply(status, {}, b'{"error": "refused"}')
    with pytest.raises(raised, match="refused") as failure:
        of_google(issuer, {"GOOGLE_APPLICATION_CREDENTIALS": str(tmp_path / "key.json")})
    assert failure.type is raised


# --- failures that are not about the credentials ---

KEYS = {
    "AWS_ACCESS_KEY_ID": KEY,
    "AWS_SECRET_ACCESS_KEY": SECRET,
    "GOOGLE_OAUTH_ACCESS_TOKEN": "own",
    "AZURE_STORAGE_KEY": "a2V5",
}
BOTO_CALL, BOTO_CLIENT = "botocore.client.BaseClient._make_api_call", "botocore.session.Session.create_client"


@pytest.mark.parametrize(
    ("url", "broken", "raised"),
    [
        ("s3://bucket", BOTO_CLIENT, BucketUnusableError),
        ("s3://bucket", BOTO_CALL, BucketError),
        ("gs://google", BOTO_CLIENT, BucketUnusableError),
        ("gs://google", BOTO_CALL, BucketError),
        ("az://firm@azure", "azure.storage.blob.ContainerClient.__init__", BucketUnusableError),
        ("az://firm@azure", "azure.storage.blob.BlobClient.get_blob_properties", BucketError),
    ],
)
def test_a_failure_of_the_sdk_is_neither_blamed_on_the_credentials_nor_repeated(
    issuer: Issuer, url: str, broken: str, raised: type[Exception]
) -> None:
    with (
        patch(broken, side_effect=ValueError("not in this API version")) as call,
        open_bucket(read_location(url, issuer.gate.url), env=issuer.env | KEYS) as bucket,
        pytest.raises(BucketError, match=r"SDK failed .*ValueError: not in this API version") as failure,
    ):
        bucket.stat("a")
    assert (failure.type, failure.value.code, call.call_count) == (raised, "bucket_error", 1)


@pytest.mark.parametrize(
    ("lookup", "more", "words"),
    [
        (of_aws, {**KEYS, "AWS_REGION": "eu west"}, "InvalidRegionError"),
        (of_aws, {**KEYS, "AWS_METADATA_SERVICE_TIMEOUT": "soon"}, "ValueError"),
        (lambda issuer, more: signed_listing(issuer, "az://firm@azure", more), {}, "only supported with HTTPS"),
    ],
)
def test_a_wrong_setting_is_not_blamed_on_the_credentials(
    issuer: Issuer, lookup: Callable, more: dict[str, str], words: str
) -> None:
    with pytest.raises(BucketUnusableError, match=words) as failure:
        lookup(issuer, more)
    assert failure.value.code == "bucket_error"


@pytest.mark.parametrize(("lookup", "module"), [(of_google, "google.auth"), (of_azure, "azure.identity")])
def test_a_missing_library_is_not_blamed_on_the_credentials(
    issuer: Issuer, monkeypatch: pytest.MonkeyPatch, lookup: Callable, module: str
) -> None:
    monkeypatch.setitem(sys.modules, module, None)
    with pytest.raises(BucketUnusableError, match="ModuleNotFoundError") as failure:
        lookup(issuer, {})
    assert failure.value.code == "bucket_error"


def test_a_denial_by_servers_with_different_clocks_is_not_blamed_on_the_credentials(issuer: Issuer) -> None:
    def deny(asked: Asked, _: object) -> Reply:
        issuer.gate.clock_seconds += 3600
        return error(403, "AccessDenied")

    issuer.gate.rule = deny
    with pytest.raises(BucketDeniedError):
        of_aws(issuer, KEYS)
    assert len(issuer.gate.seen) == 2


def test_a_truncated_azure_key_is_a_fault_of_the_credentials(issuer: Issuer) -> None:
    with pytest.raises(BucketCredentialsError, match="not base64"):
        signed_listing(issuer, "az://firm@azure", {"AZURE_STORAGE_KEY": "a2V5c"})


def test_a_rejected_renewal_is_a_fault_of_the_credentials(issuer: Issuer) -> None:
    issuer.lasts_seconds = 60  # google-auth renews such a token before each request
    with open_bucket(read_location("gs://google", issuer.gate.url), env=issuer.env) as bucket:
        assert list(bucket.objects("")) == []
        issuer.gate.fail(9, Reply(403), lambda asked: asked.key.startswith("computeMetadata/"))
        with pytest.raises(BucketCredentialsError, match="cannot be obtained"):
            list(bucket.objects(""))
