"""Tests parsing of the hosts file and the environment, and the error messages for invalid input."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
import yaml
from hypothesis import given, settings
from hypothesis import strategies as st

from node.config import (
    ConfigError,
    Problem,
    apply_environment,
    inspect_file,
    inspect_fleet,
    load_fleet,
    parse_fleet,
    starter_hosts_file,
)
from node.config.errors import PROBLEMS_MAX
from node.config.schema import ENVIRONMENT
from node.config.template import kind_line
from protocol.fleet import DEFAULT_KINDS, GIB, MIB, Bandwidth, ExternalStorage, Fleet, Host, Routing, Ssh
from tests.support.components.hosts_files import errors, host, sync
from tests.support.paths import ROOT

MB = 1_000_000


def test_a_cluster_and_a_host_are_enough() -> None:
    assert parse_fleet("cluster: c\nhosts:\n  a:\n") == Fleet("c", hosts={"a": Host("a")}, min_copies_stated=False)


def test_the_example_of_the_repository_loads_without_a_warning() -> None:
    found = inspect_file(ROOT / "distributed_hosts.yaml")
    assert found.warnings == ()
    assert found.fleet is not None
    fleet = found.fleet
    assert fleet.host("coordinator").excluded
    assert fleet.host("vast-3090-1").ephemeral
    assert fleet.nfs_members("gh200-b") == ("gh200-a", "gh200-b")
    assert fleet.domain("gh200-a") == "lambda/us-east-3"
    assert fleet.routing_for("nebius-h100-1").max_concurrent_syncs == 8
    assert {fleet.egress_bytes_per_second(name, is_urgent=True) for name in fleet.hosts} == {None}
    assert fleet.host("nebius-h100-1").ssh == Ssh(user="ubuntu")
    limits = {"max_disk_usage_percent", "min_free_bytes", "copy_max_bytes"}
    assert [name for name in fleet.hosts if limits & fleet.routing_for(name).stated] == []
    assert fleet.routing.allowed_external_storage == (
        ExternalStorage("backup.example.com", "/backups/fleet", "0 */6 * * *", versions=2),
    )
    model = fleet.kind("model")
    assert model is not None
    assert (model.roles, model.publishers, model.strategy, model.versions) == ((), ("training",), "broadcast", 3)


def test_the_starter_file_is_valid_and_equals_the_defaults() -> None:
    found = inspect_fleet(starter_hosts_file("my-fleet", "gpu-1", "10.0.0.5"))
    hosts = {"gpu-1": Host("gpu-1", "10.0.0.5:7946", issuer=True)}
    assert found.fleet == Fleet("my-fleet", hosts=hosts, min_copies_stated=False)
    assert found.warnings == ()


@pytest.mark.costly
def test_every_commented_setting_of_the_starter_file_can_be_uncommented() -> None:
    starter = starter_hosts_file("my-fleet", "gpu-1", "10.0.0.5")
    lines = [index for index, line in enumerate(starter.splitlines()) if re.match(r"\s+# [a-z_]+: \S", line)]
    assert len(lines) > 30
    for index in lines:
        changed = starter.splitlines()
        changed[index] = changed[index].replace("# ", "", 1)
        unknown = [line for line in errors("\n".join(changed)) if "is not a listed host" not in line]
        assert unknown == [], changed[index]


@pytest.mark.parametrize("name", ["no", "null", "7", "1e3", "0x1f", "2024-01-01", "true"])
def test_names_that_other_yaml_readers_misread_stay_names(name: str) -> None:
    assert list(parse_fleet(starter_hosts_file(name, name, "10.0.0.5")).hosts) == [name]
    assert parse_fleet(f"cluster: c\nhosts:\n  {name}: {{region: 010}}\n").host(name).region == "010"


def test_a_starter_file_is_refused_for_names_that_could_not_be_read_back() -> None:
    with pytest.raises(ConfigError) as caught:
        starter_hosts_file("My Fleet", "../x", "10.0.0.5:99999")
    assert [problem.path for problem in caught.value.problems] == ["cluster", "node", "address"]


def test_all_errors_are_reported_at_once_with_their_lines() -> None:
    text = (
        "clustr: c\nsync_routing:\n  min_copys: 3\n  min_free_bytes: 5 Gb\nhosts:\n"
        "  a: {adress: 10.0.0.1}\n  b: {address: 10.0.0.1, role: [x]}\n  a: {}\n"
    )
    assert errors(text) == [
        "f:1: cluster is missing. Add a line such as cluster: my-fleet.",
        "f:1: clustr: this key is unknown. Did you mean cluster?",
        "f:3: sync_routing.min_copys: this key is unknown. Did you mean min_copies?",
        "f:4: sync_routing.min_free_bytes: 'Gb' is not a known unit. "
        "Use one of these: B (bytes), kB, KB, MB, GB, TB, KiB, MiB, GiB, TiB.",
        "f:6: hosts.a.adress: this key is unknown. Did you mean address?",
        "f:7: hosts.b.role: expected one value, found a list. Write a single value.",
        "f:8: hosts.a: the host 'a' appears twice. The first is on line 6; remove or rename one.",
    ]


def test_the_error_carries_every_problem_with_line_path_and_value() -> None:
    with pytest.raises(ConfigError) as caught:
        parse_fleet("cluster: c\nhosts:\n  a: {role: Worker}\n", "x.yaml")
    [problem] = caught.value.problems
    assert (problem.line, problem.path, problem.value) == (3, "hosts.a.role", "'Worker'")
    assert str(caught.value) == "x.yaml:3: hosts.a.role: 'Worker' is not a role. Write worker."


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("", "it is empty"),
        ("# only a comment\n", "it is empty"),
        ("- a\n", "it is not a mapping of settings"),
        ("just words", "it is not a mapping of settings"),
        ("cluster: c\n", "hosts lists no host"),
        ("cluster: c\nhosts: {}\n", "hosts lists no host"),
        ("cluster: c\nhosts: [a]\n", "expected named entries"),
        ("cluster:\nhosts: {a: }\n", "cluster: the value is missing"),
        ("cluster: c\nhosts: {a: 5}\n", "hosts.a: expected a section of `key: value` lines"),
        ("cluster: c\ncluster: d\nhosts: {a: }\n", "the key 'cluster' appears twice"),
        ("cluster: c\nhosts: {a: }\n---\ncluster: d\n", "this is not YAML"),
        ("cluster: c\n\thosts: {}\n", "this is not YAML"),
        ("cluster: [\n", "this is not YAML"),
        ("cluster: &x c\nhosts: {a: {role: *x}}\n", "aliases (*name) are not allowed"),
        ("cluster: !!python/name:os.system c\nhosts: {a: }\n", "is not allowed"),
        ("cluster: c\nhosts: !!set {a}\n", "is not allowed"),
        ("cluster: c\nhosts: {? [a] : {}}\n", "a key must be a single word"),
        ("cluster: c\nhosts: {<<: {a: {}}}\n", "'<<' is not a node id"),
        ('cluster: "\\U99999999"\n', "this is not YAML"),
        ('cluster: "\\uD800"\nhosts: {a: }\n', "is not a cluster name"),
        ("cluster: \x07\n", "character #x07 is not allowed"),
        ("cluster: c\ud800\n", "it is not UTF-8 text"),
        ("a: " + "[" * 50_000, "it is nested too deeply"),
        pytest.param("a: [" + "1," * 500_000, "a list has more than 25,000 entries", id="unfinished-list"),
        ("#" + "x" * (1 << 20), "it is larger than 1,048,576 bytes"),
        (b"\xff\xfecluster", "it is not UTF-8 text"),
        (b"cluster: c\0", "character #x00 is not allowed"),
    ],
)
def test_a_file_of_the_wrong_shape_is_refused(text: str | bytes, expected: str) -> None:
    assert any(expected in line for line in errors(text)), errors(text)


def test_the_lists_of_many_hosts_do_not_add_up_to_the_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("node.config.LIST_ENTRIES_MAX", 2)
    hosts = "".join(f"  {name}: {{address: {name}, ignore_files: [x, y]}}\n" for name in "abc")
    assert errors(f"hosts:\n{hosts}") == []
    assert "a list has more than 2 entries" in errors(host("ignore_files: [x, y, z]"))[0]


def test_a_byte_order_mark_is_accepted() -> None:
    assert parse_fleet(b"\xef\xbb\xbfcluster: c\nhosts: {a: }\n").cluster == "c"


@pytest.mark.costly
def test_the_number_of_reported_errors_is_limited() -> None:
    text = "cluster: c\nhosts: {a: {" + ", ".join(f"k{index}: 1" for index in range(3000)) + "}}\n"
    assert len(inspect_fleet(text).errors) == PROBLEMS_MAX


@pytest.mark.parametrize(
    ("text", "seconds"), [("60", 60), ("90s", 90), ("5m", 300), ("1.5 h", 5400), ("250ms", 0.25), ('"1d"', 86400)]
)
def test_durations_are_seconds_or_carry_a_unit(text: str, seconds: float) -> None:
    assert parse_fleet(sync(f"  gossip_interval_seconds: {text}\n")).routing.gossip_interval_seconds == seconds


@pytest.mark.parametrize(
    ("text", "size_bytes"), [("0", 0), ("4096", 4096), ("64 MiB", 64 * MIB), ("1GiB", GIB), ("2 GB", 2 * 10**9)]
)
def test_sizes_are_bytes_or_carry_a_unit(text: str, size_bytes: int) -> None:
    fleet = parse_fleet(sync(f"  min_free_bytes: {text}\n  copy_max: {text}\n"))
    assert (fleet.routing.min_free_bytes, fleet.routing.copy_max_bytes) == (size_bytes, size_bytes)


@pytest.mark.parametrize(
    ("line", "bytes_per_second"),
    [
        ("bandwidth_limit_mbps: 50", 50 * MB),
        ("bandwidth_limit_mbps: 0.5", MB // 2),
        ("bandwidth_limit_mbps: none", None),
        ("bandwidth_limit: 400 Mbit/s", 50 * MB),
        ("bandwidth_limit: 1Gbit/s", 125 * MB),
        ("bandwidth_limit: 10 MiB/s", 10 * MIB),
        ("bandwidth_limit: none", None),
    ],
)
def test_mbps_means_megabytes_and_other_rates_need_a_unit(line: str, bytes_per_second: int | None) -> None:
    assert parse_fleet(sync(f"  {line}\n")).egress_bytes_per_second("a") == bytes_per_second
    own = parse_fleet(host(f"{line}, provider: lambda"))
    assert own.host("a").bandwidth_limit == Bandwidth(bytes_per_second)
    assert own.egress_bytes_per_second("a") == bytes_per_second


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("gossip_interval_seconds: 5min", "'min' is not a known unit"),
        ("gossip_interval_seconds: -5", "'-5' is not a number with a unit"),
        ("gossip_interval_seconds: .inf", "is not a number with a unit"),
        ("gossip_interval_seconds: 1e3", "'1e3' is not a number with a unit"),
        ("gossip_interval_seconds: 0", "'0' is out of range. Use 0.1 to 86400 seconds."),
        ("gossip_interval_seconds:", "the value is missing"),
        ("min_free_bytes: 1 gib", "Use one of these: B (bytes), kB,"),
        ("gossip_interval_seconds: 3mo", "unit. Use one of these: ms, s (seconds), m (minutes), h (hours), d (days)."),
        ("gossip_interval_seconds: 3M", "unit. Use one of these: ms,"),
        ("min_free_bytes: 400 Mbit/s", "is not a known unit"),
        ("wal_bytes_max: 1", "is out of range"),
        ("max_disk_usage_percent: 0", "is out of range"),
        ("max_disk_usage_percent: 100", "is out of range"),
        ("max_concurrent_syncs: 1.5", "is not a whole number"),
        ("max_concurrent_syncs: 65", "Use 1 to 64."),
        ("max_concurrent_syncs: 9999999999999999999999", "is not a whole number"),
        ("bandwidth_limit: 400", "the unit is missing. Write it like 400 Mbit/s, 50 MB/s or none."),
        ("bandwidth_limit: 50 Mb/s", "Use one of these: bit/s, kbit/s, Mbit/s,"),
        ("bandwidth_limit_mbps: 0", "is not a rate in megabytes per second"),
        ("bandwidth_limit_mbps: 400 Mbit/s", "is not a rate in megabytes per second"),
        ("exclude_from_sync: mac", "expected a list, found 'mac'. Write exclude_from_sync: [first, second]."),
        ("exclude_from_sync: [A B]", "is not a pattern of node ids"),
        ("nfs_sharing_groups: [a, b]", "expected a list"),
        ("allowed_external_storage: [{hst: x, path: /y}]", "Did you mean host?"),
        ("allowed_external_storage: [{host: x, path: /../y}]", "is not a usable path"),
        ("allowed_external_storage: [x]", "expected a section of `key: value` lines"),
        ("hosts: {}", "this key is unknown"),
        ("versions: 3", "It belongs under kinds."),
    ],
)
def test_a_bad_setting_is_reported_with_a_suggestion(line: str, expected: str) -> None:
    found = errors(sync(f"  {line}\n"))
    assert any(expected in message for message in found), found
    assert all(message.startswith("f:7: sync_routing.") for message in found)


def test_control_characters_in_a_value_are_escaped() -> None:
    for line in errors('cluster: "\\e[2J\\r"\nhosts: {"\\e[2J": {}}\n'):
        assert line.isprintable()


def test_a_section_whose_lines_are_all_comments_is_an_empty_one() -> None:
    assert parse_fleet("cluster: c\nsync_routing:\n  # x: 1\nkinds:\nhosts: {a: }\n").routing == Routing()


def test_a_configured_kind_keeps_all_copies_unless_it_sets_keep() -> None:
    """A hosts file written for an earlier release keeps its meaning."""
    for stated, kept in (("", 3), ("checkpoint: {versions: 3}", 0), ("checkpoint: {keep: 5}", 5)):
        kind = parse_fleet(f"cluster: c\nhosts: {{a: }}\nkinds: {{{stated}}}\n").kind("checkpoint")
        assert kind is not None
        assert kind.newest_kept == kept
    (found,) = errors("cluster: c\nhosts: {a: }\nkinds: {checkpoint: {keep: 0}}\n")
    assert "Use 1 to 1000" in found


def test_the_config_hash_depends_on_values_and_not_on_formatting() -> None:
    first = parse_fleet("cluster: c\nsync_routing: {gossip_interval_seconds: 60}\nhosts: {a: , b: }\n")
    second = parse_fleet(
        "# a comment\nhosts:\n  b: {}\n  a: {role: worker}\ncluster: 'c'\nsync_routing: {gossip_interval_seconds: 1m}\n"
    )
    third = parse_fleet("cluster: c\nsync_routing: {gossip_interval_seconds: 61}\nhosts: {a: , b: }\n")
    assert first.hash == second.hash
    assert first.hash != third.hash


@pytest.mark.main
@pytest.mark.system
def test_the_hash_is_the_same_in_every_process() -> None:
    code = f"from node.config import load_fleet; print(load_fleet({str(ROOT)!r}).hash)"
    seeds = ("0", "1", "12345")
    runs = [
        subprocess.run(
            [sys.executable, "-c", code], env={**os.environ, "PYTHONHASHSEED": seed}, cwd=ROOT, capture_output=True,
            text=True, check=True,
        ).stdout
        for seed in seeds
    ]  # fmt: skip
    assert len(set(runs)) == 1


def test_a_data_directory_is_accepted_in_place_of_its_hosts_file(tmp_path: Path) -> None:
    (tmp_path / "distributed_hosts.yaml").write_text("cluster: c\nhosts: {a: }\n")
    assert load_fleet(tmp_path).cluster == "c"
    report = inspect_file(tmp_path).report()
    assert report.endswith(f"usable. Cluster c, 1 host, 4 kinds, hash {load_fleet(tmp_path).hash[:12]}.")


def test_a_report_lists_findings_then_the_verdict(tmp_path: Path) -> None:
    path = tmp_path / "x.yaml"
    path.write_text("cluster: C\nhosts: {a: }\nsync_routing: {exclude_from_sync: [zz]}\n")
    lines = inspect_file(path).report().splitlines()
    assert lines[0] == f"error: {path}:1: cluster: 'C' is not a cluster name. Write c."
    assert lines[1].startswith(f"warning: {path}:3: sync_routing.exclude_from_sync.0: ")
    assert lines[2] == f"{path}: 1 error; not usable."


def test_an_unreadable_file_is_reported_as_a_config_error(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="it cannot be read: No such file or directory"):
        load_fleet(tmp_path / "missing.yaml")
    with pytest.raises(ConfigError, match="it cannot be read"):
        load_fleet("a\0b")
    os.mkfifo(tmp_path / "pipe")
    with pytest.raises(ConfigError, match="it is not a regular file"):
        load_fleet(tmp_path / "pipe")


def test_the_environment_overrides_the_file() -> None:
    env = {
        "SPORE_SYNC_INTERVAL": "5", "SPORE_GOSSIP_INTERVAL": "2s", "SPORE_SYNC_MAX_CONCURRENT": "8",
        "SPORE_SYNC_BANDWIDTH_MBPS": "12.5", "SPORE_SYNC_MAX_DISK_USAGE": "85", "SPORE_FLUSH_SECONDS": " 20 ",
    }  # fmt: skip
    assert set(env) == set(ENVIRONMENT)
    changed = apply_environment(Routing(), {**env, "UNRELATED": "x"})
    assert (changed.auto_sync_interval_seconds, changed.gossip_interval_seconds) == (5, 2)
    assert (changed.max_concurrent_syncs, changed.flush_seconds) == (8, 20)
    assert (changed.bandwidth_limit, changed.disk_cap_percent) == (Bandwidth(12_500_000), 85)


def test_an_empty_variable_is_an_unset_one() -> None:
    assert apply_environment(Routing(), {"SPORE_FLUSH_SECONDS": " "}) == Routing()


def test_every_bad_variable_is_named() -> None:
    with pytest.raises(ConfigError) as caught:
        apply_environment(Routing(), dict.fromkeys(ENVIRONMENT, "x"))
    assert sorted(problem.path for problem in caught.value.problems) == sorted(ENVIRONMENT)
    assert str(caught.value).startswith("environment: SPORE_")


@pytest.mark.costly
def test_configuration_needs_no_heavy_package() -> None:
    code = (
        "import sys; import node.config; "
        "heavy = {'aiohttp', 'cryptography', 'msgpack', 'numpy', 'psutil', 'rich', 'click', 'blake3'}; "
        "print(sorted(heavy & set(sys.modules)))"
    )
    done = subprocess.run([sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True, check=False)
    assert (done.stdout, done.stderr) == ("[]\n", "")


def only_config_errors(text: str | bytes) -> None:
    """Parse the text. Fail on any exception other than ConfigError, and on an error without a message."""
    problems: tuple[Problem, ...] = ()
    try:
        parse_fleet(text)
    except ConfigError as error:
        problems = error.problems
        spoken = str(error)
    else:
        spoken = "usable"
    assert all(problem.message for problem in problems)
    assert bool(problems) == (spoken != "usable")
    assert spoken.replace("\n", "").isprintable()


@pytest.mark.costly
@settings(max_examples=300, deadline=None)
@given(st.one_of(st.text(), st.binary()))
def test_arbitrary_input_raises_nothing_but_a_configuration_error(text: str | bytes) -> None:
    only_config_errors(text)


YAML_BITS = st.sampled_from(
    ["cluster: ", "hosts:", "\n", "  ", "kinds:", "sync_routing:", "a", "b: ", "{", "}", "[", "]", ", ", ": ", "- ",
     "'", '"', "\\x", "\\U", "#", "|", ">", "&x ", "*x", "!!", "!", "%", "---", "...", "? ", "<<", "~", "null", "1e9",
     "paths", "roles: ", "ssh: ", "address: ", "\t", "\0", "\ud800", "\u2028", "\x85", "@", "`", ".spore/", "**"]
)  # fmt: skip


@pytest.mark.costly
@settings(max_examples=300, deadline=None)
@given(st.lists(YAML_BITS, max_size=30))
def test_shuffled_pieces_of_yaml_raise_nothing_but_a_configuration_error(bits: list[str]) -> None:
    only_config_errors("".join(bits))


@pytest.mark.costly
@settings(max_examples=150, deadline=None)
@given(st.data())
def test_a_damaged_example_raises_nothing_but_a_configuration_error(data: st.DataObject) -> None:
    text = (ROOT / "distributed_hosts.yaml").read_text()[-1800:]
    text = "cluster: c\nhosts:\n" + text[text.index("  nebius") :]
    for _ in range(data.draw(st.integers(1, 4))):
        at = data.draw(st.integers(0, len(text)))
        text = (
            text[:at] + data.draw(st.one_of(YAML_BITS, st.text(max_size=3))) + text[at + data.draw(st.integers(0, 9)) :]
        )
    only_config_errors(text)


LEAVES = st.one_of(st.none(), st.text(max_size=8), st.sampled_from(["a", "b", "none", "5", "1 GiB", "true", "[x"]))
KEYS = st.sampled_from(
    ["cluster", "hosts", "kinds", "sync_routing", "a", "b", "model", "paths", "roles", "address", "ssh", "user",
     "domain", "min_copies", "nfs_sharing_groups", "exclude_from_sync", "allowed_external_storage", "bandwidth_limit",
     "issuer"]
)  # fmt: skip
TREES = st.recursive(LEAVES, lambda inner: st.lists(inner, max_size=3) | st.dictionaries(KEYS, inner, max_size=4))


@pytest.mark.slow
@pytest.mark.system
@settings(max_examples=300, deadline=None)
@given(st.dictionaries(st.sampled_from(["cluster", "hosts", "kinds", "sync_routing"]), TREES))
def test_any_tree_of_settings_raises_nothing_but_a_configuration_error(tree: dict[str, object]) -> None:
    import json

    only_config_errors(json.dumps(tree))


def test_the_starter_file_suggests_no_glob_that_matches_temp_files() -> None:
    """The default globs match a checkpoint's dotfiles but not temp files. An explicit glob would match both."""
    proposed = [glob for kind in DEFAULT_KINDS for glob in yaml.safe_load(kind_line(kind))[kind.name]["paths"]]
    assert proposed != []
    assert [glob for glob in proposed if glob.rpartition("/")[2].startswith(".")] == []
