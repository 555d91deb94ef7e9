"""Tests the encoding of join tokens and the issuer's token store."""

import json
import os
import stat
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import pytest
from hypothesis import example, given, seed
from hypothesis import strategies as st

from node.peers.pki.certificates import csr_key_sha256
from node.peers.pki.identity import begin_join, init_identity, install_identity
from node.peers.pki.token_entries import TokenRejectedError
from node.peers.pki.tokens import (
    TOKENS_FILE,
    Token,
    TokenError,
    TokenStore,
    TokenStoreDamagedError,
    parse_token,
)

NOW = 1_800_000_000
PIN = "ab" * 32
KEY = "cd" * 32


@pytest.fixture
def book(tmp_path: Path) -> TokenStore:
    return TokenStore(tmp_path / TOKENS_FILE)


def create(
    book: TokenStore,
    *,
    ttl_seconds: float = 3600,
    uses: int = 1,
    ephemeral: bool = False,
    addresses: tuple[str, ...] = ("10.0.0.5:7946",),
    now: float = NOW,
) -> Token:
    terms = {"ca_pin": PIN, "cluster": "my-fleet", "issuer": "a1"}
    word = book.create(ttl_seconds=ttl_seconds, uses=uses, ephemeral=ephemeral, addresses=addresses, now=now, **terms)
    return parse_token(word)


def redeem(
    book: TokenStore,
    token: Token,
    node: str = "b1",
    *,
    key: str = KEY,
    revoked: dict[str, int] | None = None,
    now: float = NOW,
) -> tuple[bool, bool]:
    with book.redeem(token.token_id, token.secret, node, key, now=now, revocations=revoked or {}) as grant:
        return grant.ephemeral, grant.repeated


def refusal(book: TokenStore, token: Token, node: str = "b1", **terms: object) -> str:
    with pytest.raises(TokenRejectedError) as refused:
        redeem(book, token, node, **terms)  # type: ignore[arg-type]
    assert "`" in str(refused.value) or "again" in str(refused.value), "the sentence says what to do"
    return refused.value.reason


def test_a_token_encodes_everything_a_joiner_needs_in_one_word(book: TokenStore) -> None:
    addresses = ("10.0.0.5:7946", "[fd00::1]:7946", "gpu-7.example.com:1")
    token = create(book, ephemeral=True, addresses=addresses)
    word = token.encode()
    assert word.startswith("spore1-")
    assert set(word) <= set("abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789-_")
    assert (token.addresses, token.ca_pin, token.cluster, token.issuer) == (addresses, PIN, "my-fleet", "a1")
    assert (token.expires_at, token.ephemeral, len(token.secret)) == (NOW + 3600, True, 32)
    assert len(create(book).encode()) < 200


def test_whitespace_and_quotes_around_a_token_are_ignored(book: TokenStore) -> None:
    token = create(book)
    word = token.encode()
    assert parse_token(f"  {word[:80]}\n  {word[80:]}\r\n") == token
    for quoted in (f'"{word}"\n', f" '{word}' ", f"`{word}`", f"\u201c{word}\u201d"):
        assert parse_token(quoted) == token


def test_a_token_does_not_show_its_secret_in_logs(book: TokenStore) -> None:
    assert "secret" not in repr(create(book))


def test_a_cut_or_mistyped_token_is_refused_at_every_place(book: TokenStore) -> None:
    word = create(book).encode()
    for end in range(len(word)):
        with pytest.raises(TokenError):
            parse_token(word[:end])
    for position in range(len("spore1-"), len(word) - 1):
        other = "A" if word[position] != "A" else "B"
        with pytest.raises(TokenError, match="cut or damaged"):
            parse_token(word[:position] + other + word[position + 1 :])


@pytest.mark.costly
@given(st.text())
@example("0/")
def test_arbitrary_text_raises_only_token_errors(text: str) -> None:
    for word in (text, "spore1-" + text):
        with pytest.raises(TokenError):
            parse_token(word)


@pytest.mark.costly
@seed(83)
@given(st.from_regex(r"([a-z][a-z0-9_-]{0,31})?", fullmatch=True), st.sampled_from([(), ("a1", "b1")]))
def test_a_token_keeps_its_role_beside_the_cluster_and_issuers(role: str, issuers: tuple[str, ...]) -> None:
    token = Token(("a:1", "b:1"), "00" * 32, "00" * 8, bytes(32), "c", "a1", NOW, True, issuers, role)
    assert parse_token(token.encode()) == token


def test_a_token_with_an_invalid_address_is_refused(book: TokenStore) -> None:
    good = create(book)
    for address in ("", "host", "host:0", "host:70000", "ho st:1", "fe80::1:7946", "u@h:1", "h/x:1", "x" * 300 + ":1"):
        hostile = Token((address,), good.ca_pin, good.token_id, good.secret, "c", "a1", NOW, False)
        with pytest.raises(TokenError):
            parse_token(hostile.encode())


def test_a_token_admits_exactly_its_number_of_uses(book: TokenStore) -> None:
    token = create(book, uses=2)
    assert redeem(book, token, "b1") == (False, False)
    assert redeem(book, token, "b2") == (False, False)
    assert refusal(book, token, "b3") == "used_up"


def test_the_same_joiner_asking_again_takes_no_second_use(book: TokenStore) -> None:
    token = create(book, uses=1)
    assert redeem(book, token, "b1") == (False, False)
    assert redeem(book, token, "b1") == (False, True)
    assert refusal(book, token, "b1", key="ee" * 32) == "used_up"
    assert refusal(book, token, "b2") == "used_up"
    assert refusal(book, token, "b1", now=NOW + 3601) == "expired"


def test_expired_unknown_and_wrong_tokens_are_refused_each_with_its_reason(tmp_path: Path, book: TokenStore) -> None:
    token = create(book)
    wrong = Token(token.addresses, PIN, token.token_id, bytes(32), "my-fleet", "a1", token.expires_at, False)
    assert refusal(book, token, now=NOW + 3601) == "expired"
    assert refusal(TokenStore(tmp_path / "other.json"), token) == "unknown"
    assert refusal(book, wrong) == "wrong_secret"
    assert refusal(book, wrong, now=NOW + 3601) == "wrong_secret"
    assert redeem(book, token, now=NOW + 3600) == (False, False)


def test_revoking_a_node_ends_the_token_that_it_joined_with_under_every_name(book: TokenStore) -> None:
    token = create(book, uses=100)
    redeem(book, token, "rented")
    for name in ("rented", "renamed"):
        assert refusal(book, token, name, revoked={"rented": NOW}, now=NOW + 9) == "revoked"
    assert redeem(book, token, "other", revoked={"stranger": NOW}) == (False, False)


def test_a_revoked_name_needs_a_token_that_was_made_after_the_revocation(book: TokenStore) -> None:
    revoked = {"rented": NOW + 5}
    assert refusal(book, create(book), "rented", revoked=revoked, now=NOW + 9) == "revoked"
    later = create(book, uses=2, now=NOW + 6)
    assert redeem(book, later, "rented", revoked=revoked, now=NOW + 9) == (False, False)
    assert redeem(book, later, "other", revoked=revoked, now=NOW + 9) == (False, False)


def store_as_release_0_2_0(path: Path) -> None:
    tokens = {}
    for token_id, entry in json.loads(path.read_text())["entries"].items():
        fields = {name: entry[name] for name in ("salt", "check", "expires_at", "ephemeral")}
        joins = [join[:2] for join in entry["joins"]]
        tokens[token_id] = {**fields, "uses_left": entry["uses"] - len(joins), "joins": joins}
    path.write_text(json.dumps({"version": 1, "tokens": tokens}))


def test_a_token_of_an_older_release_survives_a_revocation_that_must_have_preceded_it(
    tmp_path: Path, book: TokenStore
) -> None:
    token, path = create(book, uses=5), tmp_path / TOKENS_FILE
    redeem(book, token, "b1")
    store_as_release_0_2_0(path)
    assert refusal(book, token, "b2", revoked={"b1": NOW - 86_400}) == "revoked"
    assert redeem(book, token, "b2", revoked=dict.fromkeys(("b1", "b2"), NOW - 31 * 86_400)) == (False, False)


def test_an_issuer_that_creates_no_tokens_forgets_expired_ones_if_two_clocks_agree(book: TokenStore) -> None:
    old = create(book).token_id
    later = int(NOW) + 60 * 86_400
    new = replace(book.entries()[old], created_at=later, expires_at=later + 60)
    assert set(book.merge([], later)) == {old}
    assert set(book.merge([("new", new)], NOW)) == {old, "new"}
    assert set(book.merge([], later)) == {"new"}


def test_issuers_merge_uses_and_revocations_in_any_order(tmp_path: Path, book: TokenStore) -> None:
    def send(source: TokenStore, target: TokenStore) -> None:
        target.merge(reversed([(i, part) for i, entry in source.entries().items() for _, part in entry.facts()]))

    other, token = TokenStore(tmp_path / "other.json"), create(book, uses=2)
    send(book, other)
    redeem(book, token, "b1")
    redeem(other, token, "b2")
    send(book, other)
    assert refusal(other, token, "b3") == "used_up"
    assert redeem(other, token, "b1") == (False, True)
    other.revoke(token.token_id[:6])
    send(other, book)
    assert refusal(book, token, "b1") == "revoked"
    assert book.entries() == other.entries()
    with pytest.raises(TokenError, match="no token id begins"):
        book.revoke("")


def test_the_store_of_an_older_release_keeps_its_remaining_uses(tmp_path: Path, book: TokenStore) -> None:
    plain, path = create(book, uses=2), tmp_path / TOKENS_FILE
    redeem(book, plain, "b1")
    assert json.loads(path.read_text())["tokens"] == {}, "0.9.0 requires the key"
    store_as_release_0_2_0(path)
    assert redeem(book, plain, "b2") == (False, False)
    assert refusal(book, plain, "b3") == "used_up"


def test_a_token_names_the_issuer_at_each_address() -> None:
    token = Token(("h:1", "i:2"), PIN, "00" * 8, bytes(32), "c", "a", NOW, False, ("a", "b"))
    assert parse_token(token.encode()).endpoints() == [("a", "h:1"), ("b", "i:2")]
    assert parse_token(token.encode()).cluster == "c"


def test_the_token_store_survives_a_restart_and_holds_no_secret(tmp_path: Path, book: TokenStore) -> None:
    token = create(book, uses=2)
    redeem(book, token, "b1")
    path = tmp_path / TOKENS_FILE
    assert token.secret.hex() not in path.read_text()
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    reopened = TokenStore(path)
    assert redeem(reopened, token, "b1") == (False, True)
    assert redeem(reopened, token, "b2") == (False, False)
    assert refusal(reopened, token, "b3") == "used_up"


def test_a_use_that_cannot_be_saved_is_neither_granted_nor_consumed(
    book: TokenStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    token = create(book)

    def fail(_: int) -> None:
        raise OSError(28, "No space left on device")

    with monkeypatch.context() as patch:
        patch.setattr(os, "fsync", fail)
        with pytest.raises(OSError, match="No space left"):
            redeem(book, token)
    assert redeem(book, token) == (False, False)


def test_joins_at_the_same_moment_never_take_more_uses_than_there_are(tmp_path: Path, book: TokenStore) -> None:
    token = create(book, uses=5)

    def join(number: int) -> bool:
        try:
            redeem(TokenStore(tmp_path / TOKENS_FILE), token, f"b{number}")
        except TokenRejectedError:
            return False
        return True

    with ThreadPoolExecutor(4) as pool:
        assert sum(pool.map(join, range(20))) == 5


def test_expired_tokens_are_forgotten_after_a_week_and_the_number_is_bounded(
    tmp_path: Path, book: TokenStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.peers.pki.tokens.TOKENS_MAX", 2)
    old = create(book, ttl_seconds=60)
    create(book, now=NOW + 8 * 24 * 3600)
    assert refusal(book, old, now=NOW + 8 * 24 * 3600) == "unknown"
    create(book, now=NOW + 8 * 24 * 3600)
    with pytest.raises(TokenError, match="2 tokens already"):
        create(book, now=NOW + 8 * 24 * 3600)


@pytest.mark.parametrize(
    ("terms", "message"),
    [
        ({"uses": 0}, "1 to 10000 uses"),
        ({"uses": 10**6}, "1 to 10000 uses"),
        ({"ttl_seconds": 0}, "1 second to 30 days"),
        ({"ttl_seconds": float("nan")}, "1 second to 30 days"),
        ({"ttl_seconds": 31 * 86400}, "1 second to 30 days"),
        ({"addresses": ()}, "1 to 8 addresses"),
        ({"addresses": ("nonsense",)}, "write host:port"),
    ],
)
def test_invalid_token_parameters_are_refused(book: TokenStore, terms: dict[str, object], message: str) -> None:
    with pytest.raises(TokenError, match=message):
        create(book, **terms)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    "content", ["", "{}", "[]", '{"tokens": {"a": {}}}', '{"tokens": {"a": 1}}', '{"tokens": []}', "\x00\xff"]
)
def test_a_damaged_token_store_grants_nothing_and_raises(tmp_path: Path, book: TokenStore, content: str) -> None:
    token = create(book)
    (tmp_path / TOKENS_FILE).write_text(content)
    with pytest.raises(TokenStoreDamagedError):
        redeem(book, token)


def test_a_token_store_with_a_mistyped_field_is_damaged(tmp_path: Path, book: TokenStore) -> None:
    token = create(book)
    path = tmp_path / TOKENS_FILE
    for name, value in (("uses", "9"), ("ephemeral", "yes"), ("salt", "zz"), ("check", 1), ("joins", [1])):
        written = json.loads(path.read_text())
        written["entries"][token.token_id][name] = value
        (tmp_path / "copy.json").write_text(json.dumps(written))
        with pytest.raises(TokenStoreDamagedError):
            redeem(TokenStore(tmp_path / "copy.json"), token)


def test_joining_is_crash_safe_for_the_joiner(tmp_path: Path) -> None:
    issuer = init_identity(tmp_path / "a", "my-fleet", "a1", now=NOW)
    book = TokenStore(issuer.folder / TOKENS_FILE)
    word = book.create(
        ttl_seconds=3600,
        uses=1,
        ephemeral=True,
        addresses=["127.0.0.1:7946"],
        ca_pin=issuer.ca_pin,
        cluster=issuer.cluster,
        issuer=issuer.node,
        now=NOW,
    )
    token = parse_token(word)
    for answer_lost in (True, False):
        csr = begin_join(tmp_path / "b", "vast-1")
        with book.redeem(token.token_id, token.secret, "vast-1", csr_key_sha256(csr), now=NOW, revocations={}) as grant:
            pass
        certificate = issuer.issue(csr, "vast-1", ephemeral=grant.ephemeral, now=NOW)
        assert grant.repeated is not answer_lost
    joined = install_identity(tmp_path / "b", issuer.ca_pem, certificate, node="vast-1", pin=token.ca_pin, now=NOW)
    assert joined.facts.ephemeral
