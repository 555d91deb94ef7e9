"""Each provider's credential sources, tested against a mock issuer on loopback, and their use with S3."""

import base64
import json
import shlex
import sys
import time
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from urllib.parse import parse_qsl

import pytest
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import padding, rsa

from node.objectstore.credentials import aws, google, microsoft, renewal
from node.objectstore.credentials.renewal import Credential
from node.objectstore.locations import read_location
from node.objectstore.opening import open_bucket
from node.objectstore.session import Request
from node.objectstore.values import BucketUnusableError
from tests.support.buckets import CLOSED
from tests.support.gates import KEY, SECRET, Asked, Gate, Reply, error, is_signed

EMPTY = b"<ListBucketResult/>"


class Issuer:
    """A mock metadata service, token server and empty store. It accepts only correct requests."""

    def __init__(self, home: Path) -> None:
        self.gate, self.token, self.lasts_seconds = Gate(0, "s3"), "first", 3600
        self.forms: list[dict[str, str]] = []
        self.gate.rule = lambda asked, _: self._answer(asked)
        url = self.gate.url
        self.env = {
            "HOME": str(home),
            "PATH": str(home),
            "AWS_EC2_METADATA_SERVICE_ENDPOINT": url,
            "AWS_ENDPOINT_URL": url,
            "GCE_METADATA_HOST": url.removeprefix("http://"),
            "AZURE_POD_IDENTITY_AUTHORITY_HOST": url,
            "AZURE_AUTHORITY_HOST": url,
        }

    def _answer(self, asked: Asked) -> Reply:
        ends = datetime.fromtimestamp(time.time() + self.lasts_seconds, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
        keys = {"AccessKeyId": KEY, "SecretAccessKey": SECRET, "Token": self.token, "Expiration": ends}
        bearer = Reply(200, {}, json.dumps({"access_token": self.token, "expires_in": self.lasts_seconds}).encode())
        said = asked.headers.get
        self.forms.append(form := dict(parse_qsl(asked.body.decode())))
        match asked.method, asked.key:
            case "PUT", "latest/api/token" if said("x-aws-ec2-metadata-token-ttl-seconds"):
                return Reply(200, {}, b"session")
            case "GET", "latest/meta-data/iam/security-credentials/" if said("x-aws-ec2-metadata-token") == "session":
                return Reply(200, {}, b"role\n")
            case "GET", "latest/meta-data/iam/security-credentials/role" if said("x-aws-ec2-metadata-token"):
                return Reply(200, {}, json.dumps(keys).encode())
            case "GET", "container" if said("authorization") == "word":
                return Reply(200, {}, json.dumps(keys).encode())
            case "POST", "" if form.get("WebIdentityToken") == "word" or is_signed(asked, "sts"):
                return Reply(200, {}, "".join(f"<{name}>{value}</{name}>" for name, value in keys.items()).encode())
            case "GET", "computeMetadata/v1/instance/service-accounts/default/token" if said("metadata-flavor"):
                return bearer
            case "GET", "metadata/identity/oauth2/token" if said("metadata") == "true":
                return bearer
            case "POST", "token" | "tenant/oauth2/v2.0/token":
                return bearer
            case "GET", "bucket":
                return self.gate._refusal(asked) or Reply(200, {}, EMPTY)
        return error(403, "Forbidden")


@pytest.fixture
def issuer(tmp_path: Path) -> Iterator[Issuer]:
    made = Issuer(tmp_path)
    yield made
    made.gate.close()


def program(folder: Path, name: str, prints: str) -> None:
    (folder / name).write_text(f"#!/bin/sh\necho {shlex.quote(prints)}\n")
    (folder / name).chmod(0o755)


PROFILES = f"""\ufeff[default]\r
region = eu-west-1\r
[profile role]
role_arn = arn:aws:iam::1:role/a
source_profile = keys
[profile of-machine]
role_arn = arn:aws:iam::1:role/a
credential_source = Ec2InstanceMetadata
[profile program]
credential_process = {sys.executable} -c 'print(open("HOME/printed").read())'
[profile sso]
sso_session = firm
[profile circle]
role_arn = arn:aws:iam::1:role/a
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


@pytest.mark.parametrize(
    ("more", "token"),
    [
        ({}, "first"),
        ({"AWS_ACCESS_KEY_ID": f"{KEY}\r", "AWS_SECRET_ACCESS_KEY": SECRET, "AWS_SESSION_TOKEN": "own"}, "own"),
        ({"AWS_PROFILE": "keys"}, ""),
        ({"AWS_PROFILE": "role"}, "first"),
        ({"AWS_PROFILE": "of-machine"}, "first"),
        ({"AWS_PROFILE": "program"}, "printed"),
        ({"AWS_PROFILE": "sso"}, "printed"),
        ({"AWS_WEB_IDENTITY_TOKEN_FILE": "HOME/word", "AWS_ROLE_ARN": "a", **CLOSED}, "first"),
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
    assert aws.Settings(issuer.env | given).credential() == Credential(KEY, SECRET, token)


@pytest.mark.parametrize(
    ("more", "words"),
    [
        (CLOSED, "there are no credentials for S3"),
        ({"AWS_ACCESS_KEY_ID": KEY}, "only one of"),
        ({"AWS_PROFILE": "circle"}, "names a role, but no credentials"),
        ({"AWS_SHARED_CREDENTIALS_FILE": "HOME/word"}, "not a valid INI file"),
    ],
)
def test_credential_errors_are_reported_without_any_request(
    issuer: Issuer, home: Path, more: dict[str, str], words: str
) -> None:
    given = {name: value.replace("HOME", str(home)) for name, value in more.items()}
    with pytest.raises(BucketUnusableError, match=words):
        aws.Settings(issuer.env | given).credential()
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
    assert place("gs://plain") == "https://storage.googleapis.com/plain/a%20b"
    assert place("az://plain") == "https://firm.blob.core.windows.net/plain/a%20b"
    assert place("https://other.blob.core.windows.net/plain/x") == "https://other.blob.core.windows.net/plain/a%20b"


def test_credentials_that_expire_during_use_are_renewed(issuer: Issuer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(renewal, "REST_SECONDS", 0)
    with open_bucket(read_location("s3://bucket"), env=issuer.env) as bucket:
        for token, lasts_seconds in (("first", 3600), ("second", 60), ("third", 3600)):
            issuer.token, issuer.gate.token, issuer.lasts_seconds = token, token, lasts_seconds
            assert list(bucket.objects("")) == []
        assert bucket.control.retries == 1  # the second credential was renewed before it expired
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


def test_googles_credentials_are_found(issuer: Issuer, tmp_path: Path) -> None:
    key, path, url = rsa.generate_private_key(65537, 2048), tmp_path / "key.json", f"{issuer.gate.url}/token"
    pem = key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    env = issuer.env | {"GOOGLE_APPLICATION_CREDENTIALS": str(path)}
    assert google.credential(issuer.env).token == "first"

    account = {"type": "service_account", "client_email": "a@b", "private_key": pem.decode(), "token_uri": url}
    path.write_text(json.dumps(account))
    assert google.credential(env).token == "first"
    text, _, proof = issuer.forms[-1]["assertion"].rpartition(".")
    key.public_key().verify(base64.urlsafe_b64decode(proof + "=="), text.encode(), padding.PKCS1v15(), hashes.SHA256())
    assert json.loads(base64.urlsafe_b64decode(text.split(".")[1] + "==")).items() >= {"iss": "a@b", "aud": url}.items()

    user = {"client_id": "i", "client_secret": "s", "refresh_token": "r"}
    path.write_text(json.dumps({"type": "authorized_user", "token_uri": url, **user}))
    assert (google.credential(env).token, issuer.forms[-1]) == ("first", {"grant_type": "refresh_token", **user})

    program(tmp_path, "gcloud", "printed")
    path.write_text(json.dumps({"type": "external_account"}))
    assert google.credential(env).token == "printed"
    path.write_text(json.dumps(account | {"private_key": "cut off"}))
    with pytest.raises(BucketUnusableError, match="not an RSA key"):
        google.credential(env)


def test_azures_credentials_are_found(issuer: Issuer, home: Path) -> None:
    def found(account: str = "", **more: str) -> Credential:
        return microsoft.Settings(issuer.env | {"AZURE_STORAGE_ACCOUNT": "firm"} | more, account).credential()

    principal = {"AZURE_TENANT_ID": "tenant", "AZURE_CLIENT_ID": "i"}
    assert found(AZURE_STORAGE_KEY="a2V5") == Credential("firm", "a2V5")
    assert found("other", AZURE_STORAGE_KEY="a2V5") == found() == Credential(token="first")
    assert found(AZURE_STORAGE_SAS_TOKEN="?sv=1&sig=a%2B") == Credential(query="sv=1&sig=a%2B")
    assert (found(**principal, AZURE_CLIENT_SECRET="s").token, issuer.forms[-1]["client_secret"]) == ("first", "s")
    assert found(**principal, AZURE_FEDERATED_TOKEN_FILE=str(home / "word")).token == "first"
    assert issuer.forms[-1]["client_assertion"] == "word"
    issuer.gate.down = True
    with pytest.raises(BucketUnusableError, match="no credentials for Azure"):
        found()
    program(home, "az", json.dumps({"accessToken": "printed"}))
    assert found().token == "printed"
