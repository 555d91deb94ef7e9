"""Tests which files of a checkout count as unprotected, and which ones only a safety check names."""

import asyncio
import math
from pathlib import Path

import pytest

from node.base.files import git
from node.config import parse_fleet
from node.ingest.root import symlinks, unmatched, unprotected
from node.ingest.root.unprotected import Group
from protocol.fleet import DEFAULT_KINDS
from tests.support.components import watched_folders
from tests.support.components.watched_folders import Agent, root_fixture, watching  # noqa: F401 - a fixture
from tests.support.programs.checkouts import REMOTE, check_out, run_in

EDIT = "echo edit > play.py"
COMMIT = f"{EDIT}; git commit -qam edit"
PUSH = "git commit -qm more; git push -q"
CLONE = f"git clone -q {REMOTE}"
SUBMODULE = f"git submodule -q add {REMOTE} sub; {PUSH}"
VENV = "mkdir -p .venv/bin .venv/lib/a; touch .venv/pyvenv.cfg .venv/lib/a/b.py; ln -s /bin/sh .venv/bin/python"
POINTER = r"printf 'version https://git-lfs.github.com/spec/v1\noid sha256:%s\nsize 4\n'"
LFS = f"{POINTER} $(echo big | sha256sum | cut -c-64) > book; git add book; {PUSH}"
DATABASE = rf"printf 'SQLite format 3\0' > book.db; git add book.db; {PUSH}"
TAG = f"git checkout -q --detach; {COMMIT}; git tag -am v1 v1; git checkout -q main"

# A script to run in a clean checkout, the unprotected files, and those that only a safety check names.
STATES = {
    "clean": ("", "", ""),
    "caches": ("for d in src/__pycache__ .ruff_cache a.egg-info; do mkdir $d; touch $d/x; done", "", ""),
    "venv": (VENV, "", ""),
    "linked venv": (f"{VENV}; mv .venv ../env; ln -s ../env .venv", "", ""),
    "conda": ("mkdir -p env/conda-meta env/ssl; touch env/conda-meta/history env/ssl/cert.pem", "", ""),
    "data in a venv": (f"{VENV}; touch .venv/out.csv", ".venv/out.csv", ""),
    "data in .cache": ("mkdir .cache; touch .cache/out.csv", ".cache/out.csv", ""),
    "bin outside a venv": ("mkdir src/bin; touch src/bin/x", "src/bin/x", ""),
    "untracked or ignored": ("touch src/new.py out.csv", "out.csv src/new.py", ""),
    "mercurial": ("mkdir .hg; touch .hg/x", ".hg/x", ""),
    "edited": (EDIT, "", "play.py"),
    "assumed unchanged": (f"git update-index --assume-unchanged play.py; {EDIT}", "", "play.py"),
    "staged": ("touch new.py; git add new.py", "", "new.py"),
    "only in the index": (f"{EDIT}; git add play.py; echo play > play.py", "", "play.py"),
    "no longer tracked": ("git rm -q --cached src/rules.py", "src/rules.py", ""),
    "repository deleted": ("rm -rf .git .gitignore play.py", "src/rules.py", ""),
    "unpushed": (COMMIT, "", ".git/"),
    "other branch": (f"git checkout -qb b; {COMMIT}; git checkout -q main; git fetch -q . b", "", ".git/"),
    "stash": (f"{EDIT}; git stash -q", "", ".git/"),
    "detached": ("git checkout -q HEAD~", "", ""),
    "detached commit": (f"git checkout -q --detach; {COMMIT}", "", ".git/"),
    "local tag": (TAG, "", ".git/"),
    "fetched tag": (f"{CLONE} ../b; (cd ../b; {TAG}; git push -q --tags); {CLONE} sub", "", ""),
    "shallow at a tag": (f"git tag v1; git push -q --tags; {CLONE} --depth 2 -b v1 sub", "", ""),
    "no commit": ("git init -q sub; cd sub; touch x; git add x", "", "sub/x"),
    "worktree": (f"git worktree add -q sub; cd sub; {EDIT}", "", "sub/play.py"),
    "submodule": (f"{SUBMODULE}; cd sub; {EDIT}", "", "sub/play.py"),
    "removed submodule": (f"{SUBMODULE}; (cd sub; {COMMIT}); git submodule -q deinit -f sub", "", ".git/"),
    "remote in the root": (f"{COMMIT}; git clone -q . sub; git remote add -f sub sub", "", ".git/ sub/.git/"),
    "pulled in the root": (f"git clone -q . sub; {COMMIT}; git -C sub pull -q; git pull -q sub", "", ".git/ sub/.git/"),
    "remote on this disk": ("git remote set-url origin ../remote.git", "", ".git/"),
    "deleted remote": ("git remote set-url origin ../gone.git", "", ".git/"),
    "remote on localhost": ("git remote set-url origin ssh://me@localhost/remote.git", "", ".git/"),
    "pulled on this disk": (f"{COMMIT}; git clone -q --bare . ../b.git; git pull -q ../b.git", "", ".git/"),
    "shallow from this disk": ('git clone -q --depth 1 "file://$PWD/../remote.git" sub', "", "sub/.git/"),
    "rows in a WAL": (f"{DATABASE}; echo rows > book.db-wal", "", "book.db"),
    "empty WAL": (f"{DATABASE}; touch book.db-wal; echo index > book.db-shm", "", ""),
    "lfs pointer": (LFS, "", ""),
    "lfs content that was never uploaded": (f"{LFS}; echo big > book", "", "book"),
    "edited lfs": (f"{LFS}; echo BIG > book", "", "book"),
    "crlf": (r"printf 'play\r\n' > play.py", "", ""),
    "tracked link": (f"ln -s ../remote.git out; git add out; {PUSH}", "out", ""),
}


def surveyed(root: Path, script: str = "", *ignore: str, agent: Agent | None = None) -> list[list[Group]]:
    """Run a script beside a watcher. Return the unprotected files, and those that a safety check adds."""

    async def survey() -> list[list[Group]]:
        async with watching(root, agent or Agent(), ignore_files=ignore) as watcher:
            found = watcher.unprotected
            assert await found.read_all(60)
            run_in(root, script)
            await watcher.rescan()
            assert await found.read_all(60)
            assert found.complete
            return [found.groups, found.among_exempt((), math.inf)]

    return asyncio.run(survey())


def names(found: list[list[Group]]) -> list[str]:
    return [" ".join(sorted(group.example for group in groups)) for groups in found]


@pytest.mark.costly
@pytest.mark.parametrize("state", STATES)
def test_only_work_that_exists_nowhere_else_is_named(root: Path, state: str) -> None:
    script, *expected = STATES[state]
    check_out(root)
    assert names(surveyed(root, script)) == expected


@pytest.mark.costly
def test_a_remote_on_a_file_server_counts(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(git, "network_file_system", lambda path: "nfs")
    check_out(root)
    assert names(surveyed(root, "git remote set-url origin ../remote.git")) == ["", ""]


@pytest.mark.costly
def test_a_changed_index_invalidates_cached_directories(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(unmatched, "TICK_NS", 0)
    check_out(root)
    (root / "src/new.py").touch()
    (group,), _ = surveyed(root, "git add src; git rm -q --cached src/rules.py")
    assert (group.example, group.files, group.whole) == ("src/rules.py", 1, False)


@pytest.mark.costly
def test_an_outer_checkout_counts_if_it_tracks_files_in_the_root(root: Path) -> None:
    check_out(root)
    run_in(root, COMMIT)
    assert names(surveyed(root / "src", "echo edit > rules.py")) == ["", "../.git/ rules.py"]
    assert names(surveyed(root / "models")) == ["", ""]


@pytest.mark.costly
def test_without_git_no_file_counts_as_tracked(root: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    check_out(root)
    (tmp_path / "sh").symlink_to("/bin/sh")
    monkeypatch.setenv("PATH", str(tmp_path))
    groups, _ = surveyed(root)
    assert sum(group.files for group in groups) == 4
    assert "git is not installed" in groups[-1].why


@pytest.mark.costly
def test_another_users_checkout_is_read_without_running_its_programs(
    root: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    check_out(root)
    run_in(root, "for key in core.fsmonitor filter.f.clean; do git config $key 'touch ../ran'; done")
    run_in(root, "mkdir -p .git/info; echo '* filter=f' > .git/info/attributes")
    monkeypatch.setenv("GIT_TEST_ASSUME_DIFFERENT_OWNER", "1")
    assert names(surveyed(root, EDIT)) == ["", "play.py"]
    assert not (root.parent / "ran").exists()


@pytest.mark.costly
@pytest.mark.parametrize("url", ["../remote.git", "::remote"])
def test_a_partial_clone_fetches_nothing(root: Path, monkeypatch: pytest.MonkeyPatch, url: str) -> None:
    monkeypatch.delitem(git._NO_FETCH, "GIT_NO_LAZY_FETCH")  # as in older versions of git
    check_out(root)
    script = f"""
        rm .git/objects/$(git rev-parse HEAD: | sed 's,..,&/,')
        git config remote.origin.promisor true; git config remote.origin.url {url}
        git config remote.origin.uploadpack 'touch ../ran #'; git config alias.remote- '!touch ../ran #'
    """
    assert ".git/" in names(surveyed(root, script))[1].split()
    assert not (root.parent / "ran").exists()


@pytest.mark.costly
def test_nothing_exempts_a_file_of_a_kind(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(unprotected, "INGESTING_SECONDS", 0.0)
    run_in(root, "mkdir training/__pycache__; echo x | tee models/a.pth training/__pycache__/b.npz")
    check_out(root)
    agent = Agent()
    agent.accepting = False
    found = surveyed(root, "touch out.csv models/notes", "*.csv", "models/*", agent=agent)
    assert names(found) == ["models/a.pth training/__pycache__/b.npz", ""]


@pytest.mark.parametrize("glob", ["**/*.pth", "models/*.pth"])
def test_an_environment_does_not_use_up_the_limit(root: Path, monkeypatch: pytest.MonkeyPatch, glob: str) -> None:
    monkeypatch.setattr(unmatched, "FOLDERS_MAX", 15)
    monkeypatch.setattr(watched_folders, "PATTERNS", {"model": [glob]})
    script = f"{VENV}; mv .venv env; touch training/x; cd env/lib; mkdir $(seq 30)"
    assert names(surveyed(root, script)) == ["training/x", ""]


@pytest.mark.costly
@pytest.mark.parametrize("is_movable", [True, False])
@pytest.mark.parametrize(
    ("link", "target", "file"),
    [
        ("training/$(a) b", "../disk", "training/$(a) b/x.npz"),
        ("training/run", "scratch", "training/run/x.npz"),
        ("training/y.npz", "../disk/x.npz", "training/y.npz"),
    ],
)
def test_a_symlink_that_hides_a_kind_has_a_remedy(
    root: Path, monkeypatch: pytest.MonkeyPatch, *, link: str, target: str, file: str, is_movable: bool
) -> None:
    monkeypatch.setattr(symlinks, "_is_movable", lambda folder: is_movable)
    run_in(root, "mkdir ../disk scratch; echo x | tee ../disk/x.npz scratch/x.npz; ln -s ../remote.git training/other")
    check_out(root)
    (root / link).symlink_to(root / target)
    (group,), _ = surveyed(root, "", "*")
    assert (group.example, group.why) == (link, unprotected.HIDING_LINK)
    run_in(root, group.remedy)
    assert names(surveyed(root, "", "*", agent=(agent := Agent()))) == ["", ""]
    assert agent.reports(file)
    assert (root / target).exists()


def test_a_safety_check_reads_all_behind_an_ignored_symlink(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(unprotected, "LINKED_ENTRIES_MAX", 1)
    script = "mkdir -p ../disk/a; touch ../disk/a/x.npz; ln -s ../../disk training/run"
    assert names(surveyed(root, script, "training/*")) == ["", "training/run"]


def test_ignore_files_keeps_the_other_files_of_models_and_games_on_their_machine(root: Path) -> None:
    usual = {kind.name: kind.usual for kind in DEFAULT_KINDS}
    ignored = ["models/*.txt", "models/*.pt", "games/scratch/*"]
    watcher = watched_folders.watcher_of(root, Agent(), usual_globs=usual, ignore_files=ignored)
    assert not watcher.watches("models/token.txt", "file")
    assert not watcher.watches("games/scratch/a/b.dat", "game")
    assert watcher.watches("games/a.dat", "game")
    assert watcher.watches("models/net.pt", "model"), "a kind names it"


def test_ignore_files_is_not_in_the_config_hash() -> None:
    stated = parse_fleet("hosts: {a: {ignore_files: [x]}, b: {}}\nsync_routing: {ignore_files: [logs/*]}")
    assert [stated.routing_for(node).ignore_files for node in "ab"] == [("x",), ("logs/*",)]
    assert stated.hash == parse_fleet("hosts: {a: {}, b: {}}").hash


def test_repeating_a_remedy_keeps_newer_data(root: Path) -> None:
    run_in(root, "echo old > ../best.pth; ln -s ../../best.pth models")
    remedy = symlinks.replacement_command(str(root / "models/best.pth"))
    run_in(root, f"{remedy}; echo new > models/best.pth; {remedy} || true")
    assert (root / "models/best.pth").read_text() == "new\n"
