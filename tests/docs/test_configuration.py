"""The configuration reference matches the code: settings, units, defaults, variables and default kinds."""

import re

import pytest

from node.config.schema import ENVIRONMENT, HOST_ENVIRONMENT, Setting, all_settings
from protocol.fleet import DEFAULT_KINDS, OTHER_BANDWIDTH, PROVIDER_BANDWIDTH, Bandwidth, Kind
from tests.docs.pages import read

CONFIGURATION = read("reference/configuration.md")
# The heading of each section of settings, where it is not the section's name.
BESIDE = {"": "Top level", "allowed_external_storage": "sync_routing", "allowed_paths": "sync_routing", "ssh": "hosts"}


def rows(heading: str) -> list[list[str]]:
    """Return the cells of every table row below a heading."""
    body = re.split(rf"^## {re.escape(heading)}$", CONFIGURATION, flags=re.MULTILINE)[1].split("\n## ")[0]
    lines = [line for line in body.splitlines() if line.startswith("| ") and "---" not in line]
    return [[cell.strip() for cell in line.strip("|").split("|")] for line in lines]


@pytest.mark.parametrize("setting", all_settings(), ids=lambda setting: f"{setting.section}.{setting.name}")
def test_every_setting_is_documented_with_its_unit_default_and_meaning(setting: Setting) -> None:
    default = "—" if setting.default == "—" else f"`{setting.default}`"
    documented = [row for row in rows(BESIDE.get(setting.section, setting.section)) if row[0] == f"`{setting.name}`"]
    assert [f"`{setting.name}`", setting.unit, default, setting.meaning] in documented


def test_every_documented_setting_exists() -> None:
    known = (
        {setting.name for setting in all_settings()}
        | {kind.name for kind in DEFAULT_KINDS}
        | {*ENVIRONMENT, *HOST_ENVIRONMENT}
    )
    documented = re.findall(r"^\| `([^`]+)` \|", CONFIGURATION, re.MULTILINE)
    assert set(documented) == known


def test_every_setting_has_a_meaning_and_a_unit() -> None:
    assert [setting for setting in all_settings() if not (setting.meaning and setting.unit)] == []


def test_every_variable_is_documented_with_what_it_overrides() -> None:
    documented = {row[0].strip("`"): row[1].strip("`") for row in rows("Environment")[1:]}
    assert documented == {**ENVIRONMENT, **HOST_ENVIRONMENT}


def test_the_provider_table_matches_the_code() -> None:
    documented = {row[0]: row[1] for row in rows("sync_routing") if len(row) == 2 and row[0] != "provider"}
    assert documented == {
        name: megabytes(limit) for name, limit in (*PROVIDER_BANDWIDTH.items(), ("others", OTHER_BANDWIDTH))
    }


def megabytes(limit: Bandwidth) -> str:
    return "none" if limit.bytes_per_second is None else f"{limit.bytes_per_second / 1_000_000:g}"


def test_the_default_kinds_match_the_code() -> None:
    documented = [row[:6] for row in rows("kinds") if len(row) == 7 and row[0] != "kind"]
    assert documented == [
        [
            f"`{kind.name}`",
            files_of(kind),
            kind.namespace,
            kind.strategy,
            str(kind.versions),
            kind.snapshot or "—",
        ]
        for kind in DEFAULT_KINDS
    ]


def files_of(kind: Kind) -> str:
    """Return a kind's default globs as the page shows them, with each directory and extension once."""
    folders = dict.fromkeys(glob.partition("/")[0] for glob in kind.usual)
    endings = dict.fromkeys(f"`{glob.rpartition('*')[2]}`" for glob in kind.usual if "/*." in glob)
    return " and ".join(f"`{folder}/**`" for folder in folders) + (f": {' '.join(endings)}" if endings else "")
