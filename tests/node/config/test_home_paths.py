"""A leading `~` in a path setting means the home directory on the node that uses the setting."""

from pathlib import Path

import click
import pytest
from click.testing import CliRunner

from node.agent.preemption.monitor import sources_for
from node.cli.cmd.completion import PATH_TEXT
from node.cli.options import folder_option
from node.config import parse_fleet
from node.config.errors import StartupError
from node.config.local_host import root_of, unexpanded_root
from protocol.fleet import Host
from tests.support.disks.folders import write_folder


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    return tmp_path / "home"


def test_the_root_is_expanded_on_each_node_and_the_config_hash_stays_the_same(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    hashes = set()
    for user in ("one", "two"):
        monkeypatch.setenv("HOME", str(tmp_path / user))
        fleet = parse_fleet("hosts: {a: {root: ~/proj}}")
        root = root_of(fleet.host("a"), tmp_path / "node")
        assert (root, unexpanded_root(fleet.host("a"), root)) == (tmp_path / user / "proj", "")
        hashes.add(fleet.hash)
    assert len(hashes) == 1


def test_a_store_in_a_directory_named_tilde_stays_in_use_with_a_warning(tmp_path: Path, home: Path) -> None:
    node, host = write_folder(tmp_path / "node", {"~/proj/.spore/store": b""}), Host("a", root="~/proj")
    assert root_of(host, node) == node / "~/proj"
    assert f"move everything in {node}/~/proj (including .spore) to {home}/proj" in unexpanded_root(
        host, node / "~/proj"
    )
    write_folder(home, {"proj/.spore/store": b""})
    assert root_of(host, node) == home / "proj"


def test_a_root_below_the_home_of_an_unknown_user_is_refused(tmp_path: Path) -> None:
    with pytest.raises(StartupError, match="there is no such user"):
        root_of(Host("a", root="~no-such-user/proj"), tmp_path)


def test_options_and_variables_are_expanded(home: Path) -> None:
    @click.command()
    @click.option("--output", type=PATH_TEXT)
    @folder_option
    def show(output: str, directory: Path) -> None:
        print(output, directory)

    assert CliRunner().invoke(show, ["--output=~/o", "--dir=~/d"]).output == f"{home}/o {home}/d\n"
    assert CliRunner().invoke(show, ["--output=-"], env={"SPORE_DIR": "~/e"}).output == f"- {home}/e\n"
    assert sources_for("", {"SPORE_NOTICE_FILE": "~/notice"})["file"].path == home / "notice"
