"""Tests reading and converting the hosts files of the legacy system."""

import json
from dataclasses import replace
from pathlib import Path

import pytest
from click.testing import CliRunner
from hypothesis import given, seed, settings
from hypothesis import strategies as st

from node.cli.app import spore
from node.commands.workflows import CLUSTER_DEFAULT
from node.config import converted, inspect_fleet, load_fleet, parse_fleet
from protocol.fleet import DEFAULT_KINDS, Bandwidth, ExternalStorage, Fleet, Ssh
from tests.support.paths import ROOT

FORMER = """\
sync_routing:
  replication_target: 1
  excluded_hosts: [lab]
  priority_hosts: [trainer, old-pod]
  allowed_external_storage:
  - {host: lab, path: /backup, receive_games: true}
auto_sync:
  interval_seconds: 90
  min_games_to_sync: 10
  host_bandwidth_overrides: {vast-*: 40}
p2p_voters: [trainer]
hosts:
  lab: {issuer: true, ssh_host: 10.0.0.5, ssh_user: me, ssh_key: ~/.ssh/id, cpus: 14,
    storage_paths: {games: /d/g, models: /d/m}}
  vast-7: {ssh_host: ssh6.example.net, ssh_port: 19528, gpu: 8x 4090, status: ready}
  trainer: {ssh_host: root@192.0.2.7, tailscale_ip: 100.64.0.7, role: nn_training, issuer: true}
  old-pod: {ssh_host: 192.0.2.9, status: retired}
"""


def without_loop(fleet: Fleet) -> Fleet:
    """Blank the settings that a conversion adds."""
    hosts = {n: replace(host, role="", root=None, ephemeral=False, ephemeral_by="") for n, host in fleet.hosts.items()}
    return replace(fleet, kinds=(), hosts=hosts)


def test_equivalent_settings_are_translated_and_the_rest_are_listed() -> None:
    found = inspect_fleet(FORMER)
    fleet = found.fleet
    assert fleet is not None, found.errors
    assert (fleet.cluster, sorted(fleet.hosts)) == (CLUSTER_DEFAULT, ["lab", "trainer", "vast-7"])
    lab, trainer, rented = (fleet.host(name) for name in ("lab", "trainer", "vast-7"))
    assert (lab.address, lab.root, lab.excluded) == ("10.0.0.5:7946", "/d", True)
    assert lab.ssh == Ssh(user="me", key="~/.ssh/id")
    assert (trainer.address, trainer.ssh) == ("100.64.0.7:7946", Ssh("192.0.2.7", "root"))
    assert (trainer.role, trainer.sync_priority) == ("nn_training", "high")
    # Its SSH port belongs to a proxy that does not forward spore's port, so it only dials out.
    assert (rented.address, rented.provider, rented.ssh) == (None, "vast", Ssh("ssh6.example.net", port=19528))
    routing = fleet.routing
    assert (routing.min_copies, routing.auto_sync_interval_seconds) == (1, 90)
    assert routing.peer_limits == (("vast-*", Bandwidth(40_000_000)),)
    assert routing.allowed_external_storage == (
        ExternalStorage("10.0.0.5", "/backup", "0 */6 * * *", Ssh(user="me", key="~/.ssh/id")),
    )
    said = " ".join(problem.describe("f") for problem in found.warnings)
    for name in ("auto_sync.min_games_to_sync", "hosts.cpus", "hosts.old-pod", "p2p_voters", "receive_games"):
        assert name in said
    assert f"it is called {CLUSTER_DEFAULT}" in said


@pytest.mark.parametrize(
    ("usual", "typed"),
    [
        ("status: retired", "status: Retired"),
        ("excluded_hosts: [lab]", "excluded_hosts: lab"),
        ("excluded_hosts: [lab]", "excluded_hosts: [{name: lab, reason: a laptop}]"),
        ("priority_hosts: [trainer, old-pod]", "priority_hosts: trainer"),
    ],
)
def test_alternative_legacy_spellings_are_equivalent(usual: str, typed: str) -> None:
    assert parse_fleet(FORMER.replace(usual, typed)) == parse_fleet(FORMER)


def test_extra_fields_of_an_excluded_host_become_comments() -> None:
    text = FORMER.replace("[lab]", "[{name: lab, receive_models: true}]")
    assert "  # excluded_hosts.0.receive_models: true\n" in converted(text)


def test_an_error_in_a_legacy_file_has_its_line_number() -> None:
    (problem,) = inspect_fleet(FORMER.replace("interval_seconds: 90", "interval_seconds: soon")).errors
    assert (problem.line, problem.path) == (8, "sync_routing.auto_sync_interval_seconds")


def test_conversion_writes_a_comment_for_each_omitted_setting(tmp_path: Path) -> None:
    (tmp_path / "old.yaml").write_text(FORMER)
    done = CliRunner().invoke(spore, ["check", "--convert", str(tmp_path / "old.yaml")])
    assert done.exit_code == 0
    found = inspect_fleet(done.stdout)
    assert found.warnings == ()
    assert without_loop(parse_fleet(done.stdout)) == without_loop(parse_fleet(FORMER))
    for comment in (
        "    # cpus: 14\n",
        "  # auto_sync.min_games_to_sync: 10\n",
        "  # old-pod: {",
        "# p2p_voters: [trainer]\n",
    ):
        assert comment in done.stdout
    assert converted(done.stdout) == done.stdout


def test_conversion_adds_the_kinds_of_the_example() -> None:
    assert parse_fleet(converted(FORMER)).kinds[:4] == load_fleet(ROOT / "distributed_hosts.yaml").kinds[:4]


@pytest.mark.parametrize(
    ("name", "entry", "role", "root", "ephemeral"),
    [
        ("x", "role: big_training_box, ringrift_path: /w/ai", "training", "/w/ai", False),
        ("x", "role: gpu_selfplay, training_enabled: true, ringrift_path: ~/ai", "training", "~/ai", False),
        ("x", "role: training, training_enabled: false, root: /r, ringrift_path: /w", "selfplay", "/r", False),
        ("x", "role: training, training_enabled: false, selfplay_enabled: false", "worker", None, False),
        ("x", "role: cpu_selfplay, is_ephemeral: true", "selfplay", "~/ringrift/ai-service", True),
        ("runpod-1", "ringrift_path: /w", "selfplay", "/w", True),
        ("runpod-1", "ringrift_path: /w, is_ephemeral: false", "selfplay", "/w", False),
        ("runpod-1", "ringrift_path: /w, issuer: true", "selfplay", "/w", False),
        ("x", "role: coordinator, ringrift_path: /w, storage_paths: {games: /d/g}", "coordinator", "/d", False),
        ("x", "role: proxy, ringrift_path: null", "proxy", None, False),
    ],
)
def test_conversion_gives_each_host_its_part(
    name: str, entry: str, role: str, root: str | None, ephemeral: bool
) -> None:
    host = parse_fleet(converted(f"{FORMER}  {name}: {{{entry}}}\n")).host(name)
    assert (host.role, host.root, host.ephemeral, host.excluded) == (role, root, ephemeral, role == "proxy")


def test_an_agent_that_reads_a_legacy_file_keeps_its_root_and_kinds() -> None:
    fleet = parse_fleet(FORMER + "  x: {ringrift_path: /w, is_ephemeral: true}\n")
    assert (fleet.host("x").root, fleet.host("x").ephemeral, fleet.kinds) == (None, False, DEFAULT_KINDS)


def test_conversion_keeps_stated_kinds_with_their_roles_and_targets() -> None:
    text = FORMER + "kinds: {npz: {roles: [nn_training], send_to: [nas]}}\ntargets: {nas: {node: lab}}\n"
    fleet = parse_fleet(converted(text))
    assert (fleet.kinds, fleet.host("trainer").role) == (parse_fleet(text).kinds, "nn_training")


def test_without_a_trainer_every_host_may_publish() -> None:
    text = converted(FORMER.replace("[lab]", "[trainer]"))
    assert "# trainer is excluded from sync" in text
    assert not any(kind.publishers or kind.roles for kind in parse_fleet(text).kinds)


def test_a_file_without_a_cluster_name_reports_the_default() -> None:
    found = inspect_fleet("hosts: {a: {address: 10.0.0.1}}")
    assert found.fleet == parse_fleet(f"cluster: {CLUSTER_DEFAULT}\nhosts: {{a: {{address: 10.0.0.1}}}}")
    assert [problem.message for problem in found.warnings] == ["cluster is missing, so it is called fleet"]


WORDS = st.sampled_from(
    ["a", "b", "7", "no", "null", "~", "x y", "1:30", "it's \"", "\\", "ü", "\x7f", "\n", "10.0.0.1", "::1"]
) | st.sampled_from(["true", "false", "gpu_training"])
KEYS = ["ssh_host", "ssh_port", "ssh_user", "ssh_key", "tailscale_ip", "status", "role", "storage_paths", "gpu", "a: b"]
KEYS += ["ringrift_path", "is_ephemeral", "training_enabled", "selfplay_enabled", "skip_sync_receive"]
SECTION_KEYS = [
    "replication_target", "excluded_hosts", "priority_hosts", "allowed_external_storage", "host_bandwidth_overrides",
    "exclude_hosts", "interval_seconds", "host", "path", "#",
]  # fmt: skip
VALUES = st.recursive(
    st.none() | WORDS,
    lambda inner: (
        st.lists(inner, max_size=2) | st.dictionaries(st.sampled_from(KEYS + SECTION_KEYS), inner, max_size=3)
    ),
    max_leaves=6,
)
FILES = st.fixed_dictionaries(
    {
        "hosts": st.dictionaries(
            st.sampled_from(["a", "b", "vast-1", "no"]), VALUES | st.dictionaries(st.sampled_from(KEYS), WORDS)
        )
    },
    optional=dict.fromkeys(("auto_sync", "sync_routing", "elo_sync"), VALUES),
)


@pytest.mark.costly
@seed(23)
@settings(max_examples=150)
@given(FILES)
def test_conversion_only_adds_the_loop_to_any_legacy_file(content: dict[str, object]) -> None:
    text = json.dumps(content, ensure_ascii=False).replace("\x7f", "\\x7f")
    before = inspect_fleet(text)
    if before.fleet is not None:
        assert without_loop(parse_fleet(converted(text))) == without_loop(before.fleet)


@pytest.mark.parametrize("key", ["ssh_hst", "excluded"])
def test_a_key_unknown_to_both_formats_is_an_error(key: str) -> None:
    assert inspect_fleet(f"cluster: c\nsync_routing: {{{key}: x}}\nhosts: {{a: }}").errors
