"""All views of a real fleet's health agree, and the printed remedy of each fault makes the fleet well again."""

import os
import shlex
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

import pytest

from tests.support.clusters import released, rental_faults
from tests.support.clusters.agents import GENEROUS_SECONDS, signalled, started, written
from tests.support.clusters.health_views import Finding, all_views_show, printed_remedies, status
from tests.support.clusters.netns import machines, spread
from tests.support.clusters.operated_fleet import HOME, PLAYER, TRAINER, OperatedFleet, operated_fleet
from tests.support.clusters.rental_faults import RENTAL
from tests.support.clusters.rental_fleet import GAMES, replica_path
from tests.support.disks.folders import write_folder
from tests.support.programs import self_play
from tests.support.servers.sshd import sshd_in
from tests.support.servers.webhooks import write_settings

pytestmark = [pytest.mark.system, pytest.mark.root]
Step = Callable[[OperatedFleet], object]


def nothing(fleet: OperatedFleet) -> None:
    pass


@dataclass(frozen=True)
class Row:
    event: Step = nothing  # it happens to a fleet that works
    findings: tuple[Finding, ...] = ()  # the operator pastes the remedies that have the code of the first one
    set_up: Step = nothing  # before the agents start
    by_hand: Step = nothing  # the step that the problem's message asks for, besides the command
    rental: tuple[str, ...] = ()  # the options of its token; after the remedy, it must play with the same rights


# --- set-ups ---


def checkouts(fleet: OperatedFleet) -> None:
    files = {"play.py": b"pass", "README.md": b"A game.", ".gitignore": b"/data/\n/models/\n.venv\n__pycache__\n"}
    caches = {".venv/pyvenv.cfg": b"home = /usr/bin", ".venv/lib/six.py": b"pass", "__pycache__/play.pyc": b"code"}
    write_folder(fleet.folder / "origin", files)
    commit = "git -c user.name=a -c user.email=a@example.com commit -m first"
    fleet.paste(HOME, f"cd origin && git init && git add . && {commit}")
    for name, node in fleet.nodes.items():
        fleet.paste(name, f"git clone origin {name}/files")
        write_folder(node.root, caches)


def old_release(fleet: OperatedFleet) -> None:
    code = released.unpacked(fleet.folder / "released")
    released.keep_released(fleet, code, *fleet.hosts)


def player_behind_nat(fleet: OperatedFleet) -> None:
    fleet.network = fleet.cleanups.enter_context(machines(*fleet.hosts))
    spread(fleet, fleet.network)
    for name, host in fleet.hosts.items():
        host["address"] = None if name == PLAYER else f"{fleet.network.address(name)}:7946"


def small_packets_only(fleet: OperatedFleet) -> None:
    player_behind_nat(fleet)
    fleet.network.drop_large_packets(PLAYER, mtu=1_280)


def small_trainer_and_old_games(fleet: OperatedFleet) -> None:
    fleet.hosts[TRAINER]["max_bytes"] = "1.1 MB"
    long_ago = time.time() - 10.5 * 86_400
    for number in range(9):
        os.utime(written(fleet, PLAYER, f"{GAMES}/old/{number}.game", os.urandom(100_000)), (long_ago, long_ago))


def blocked_backup(fleet: OperatedFleet) -> None:
    sshd = fleet.cleanups.enter_context(sshd_in(fleet.folder / "sshd"))
    (fleet.folder / "volume").touch()
    backup = {"host": "127.0.0.1", "path": f"{fleet.folder}/volume", "schedule": "0 0 1 1 *", "ssh": sshd.section()}
    fleet.hosts[TRAINER]["allowed_external_storage"] = [backup]
    fleet.routing["gossip_interval_seconds"] = 2  # the first backup waits for two of these


def with_permissions(fleet: OperatedFleet) -> None:
    for name in (TRAINER, PLAYER):
        fleet.nodes[name].prefix = ("setpriv", "--bounding-set=-dac_override,-dac_read_search")


# --- healthy states ---


def stays_well(fleet: OperatedFleet, seconds: float) -> None:
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        for node in fleet.hosts:
            assert fleet.ask(node, "status")["problems"] == []
        time.sleep(0.5)


def git_clean(fleet: OperatedFleet) -> None:
    for node in fleet.nodes.values():
        subprocess.run(["git", "clean", "-fd"], cwd=node.root, check=True)


def busy_database(fleet: OperatedFleet) -> None:
    path = fleet.nodes[PLAYER].root / GAMES / "selfplay.db"
    self_play.create(path, 1)
    fleet.cleanups.enter_context(self_play.Workers(path, 2, 0.2))
    stays_well(fleet, 15)


def churn(fleet: OperatedFleet) -> None:
    for kind in ("ephemeral", "guest"):
        for end in (fleet.kill, fleet.terminate):
            name = f"{kind}-{end.__name__}"
            fleet.rent(name, f"--{kind}")
            fleet.play(name)
            fleet.await_games()
            end(name)
            stays_well(fleet, 4)


def rolling_upgrade(fleet: OperatedFleet) -> None:
    upgraded = []
    for node in fleet.hosts:
        if upgraded:
            all_views_show(fleet, (), upgraded)
        fleet.terminate(node)
        released.upgrade(fleet, node)
        started(fleet, node)
        upgraded.append(node)
        fleet.work()


def reboot(fleet: OperatedFleet) -> None:
    fleet.kill(TRAINER)
    fleet.play()
    started(fleet, TRAINER)


def publish_setting(fleet: OperatedFleet) -> None:
    fleet.rent("rental")
    fleet.paste(HOME, "spore config set kinds.gamefile.expire_after 30d --wait 90")


# --- faults ---


def fill_trainer(fleet: OperatedFleet) -> None:
    assert fleet.ask(PLAYER, "safe", deadline_seconds=GENEROUS_SECONDS)["safe"]
    fleet.play(size_bytes=300_000)


def stop_player(fleet: OperatedFleet, number: signal.Signals) -> None:
    signalled(fleet, PLAYER, number)
    fleet.play()


def drop_large_packets(fleet: OperatedFleet, direction: str) -> None:
    fleet.network.drop_large_packets(PLAYER, [direction])
    fleet.work()  # the agent changes to small segments


def move_games_behind_symlink(fleet: OperatedFleet) -> None:
    games = fleet.nodes[PLAYER].root / GAMES
    games.symlink_to(games.rename(fleet.folder / "big $(disk)"))
    fleet.play()


def delete_stores(fleet: OperatedFleet, nodes: tuple[str, ...]) -> None:
    """The store has the snapshots of a live database, whose writer is gone. Plain games need no store."""
    fleet.rent("rental")
    path = f"{GAMES}/selfplay.db"
    database = fleet.nodes["rental"].root / path
    self_play.create(database, 1)
    replicas = [fleet.nodes[node].root / replica_path("rental", path) for node in (HOME, TRAINER)]
    with self_play.Workers(database, 1, 0.2) as workers:
        fleet.until(lambda: len(workers.games()) > 10 and all(map(os.path.exists, replicas)), "games", GENEROUS_SECONDS)
    marks = self_play.marks_in(database)
    fleet.until(lambda: all(self_play.marks_in(each) == marks for each in replicas), "all games", GENEROUS_SECONDS)
    fleet.terminate("rental")
    for node in nodes:
        fleet.kill(node)
        shutil.rmtree(fleet.nodes[node].root / ".spore")
    started(fleet, *nodes)


def edit_hosts_files(fleet: OperatedFleet, nodes: tuple[str, ...]) -> None:
    fleet.sections["kinds"]["checkpoint"]["versions"] = 5
    fleet.write_hosts_file(*nodes)
    for node in nodes:
        fleet.spore(node, "reload")


def outdate_rental(fleet: OperatedFleet) -> None:
    fleet.rent("rental")
    edit_hosts_files(fleet, tuple(fleet.hosts))


def change_listening_address(fleet: OperatedFleet) -> None:
    fleet.hosts[PLAYER]["listen"] = f"localhost:{fleet.nodes[PLAYER].port}"
    fleet.write_hosts_file(*fleet.hosts)
    for node in fleet.hosts:
        fleet.spore(node, "reload")


def occupy_model_path(fleet: OperatedFleet) -> None:
    (fleet.nodes[PLAYER].root / "models/next.pth").symlink_to("elsewhere")
    written(fleet, HOME, "models/next.pth", b"weights")


def set_mode_of_replicas(fleet: OperatedFleet, mode: int) -> None:
    (fleet.nodes[TRAINER].root / next(iter(fleet.games))).parent.chmod(mode)


def protect_replicas(fleet: OperatedFleet) -> None:
    set_mode_of_replicas(fleet, 0o555)
    fleet.play()


def play_unreadable_game(fleet: OperatedFleet) -> None:
    umask = os.umask(0o777)
    try:
        fleet.play()
    finally:
        os.umask(umask)


def play_while_drained(fleet: OperatedFleet) -> None:
    write_settings(fleet.nodes[PLAYER].folder, "not_durable_after: 2s")
    drain(fleet)
    fleet.play()


def drain(fleet: OperatedFleet) -> None:
    fleet.spore(TRAINER, "drain", "--copies", "1")


def play_with_fast_clock(fleet: OperatedFleet) -> None:
    """A player's games arrive while its clock is wrong, and so do those with its timestamps after the correction."""
    path = f"{GAMES}/selfplay.db"
    database = fleet.nodes[RENTAL].root / path
    replica = fleet.nodes[TRAINER].root / replica_path(RENTAL, path)
    self_play.create(database, 1)
    for ahead_seconds in (3_000, 0):
        rental_faults.restart_with_clock(fleet, ahead_seconds)
        fleet.until(
            lambda is_wrong=ahead_seconds > 0: ("clock_differs" in status(fleet, HOME)) == is_wrong,
            "the list of problems says whether the clock is wrong",
            GENEROUS_SECONDS,
        )
        fleet.play(RENTAL)
        with self_play.Workers(database, 1, 0.2) as workers:
            fleet.until(lambda workers=workers: len(workers.games()) > 3, "games", GENEROUS_SECONDS)
        fleet.await_games()
        marks = self_play.marks_in(database)
        fleet.until(
            lambda marks=marks: replica.exists() and self_play.marks_in(replica) == marks, "all games", GENEROUS_SECONDS
        )


def train_with_fast_clock(fleet: OperatedFleet) -> None:
    """The clock is so little beyond the limit that the wait after its correction is short."""
    rental_faults.restart_with_clock(fleet, 3_600 + 20)
    rental_faults.await_rejection(fleet)
    fleet.play(RENTAL)
    ready = rental_faults.script_line(fleet, "ready")
    fleet.paste(RENTAL, f"{ready} 2>said; [ $? = 2 ] && grep 'rejected: .* correct the clock' said")

    token = fleet.spore(HOME, "token", "--guest", "--write", "run7/*", "--ttl", "1d").stdout.strip()
    join = f"-m node.cli join {token} other --node other"
    fast = shlex.join([*fleet.nodes[RENTAL].prefix, sys.executable])
    fleet.paste(RENTAL, f"{fast} {join} 2>&1 | grep 'the clock of other is 60 min ahead'")


GUEST = ("--guest",)
PLAYER_DOWN = Finding("node_down", PLAYER)
TRAINER_DOWN = Finding("node_down", TRAINER)
UNDELIVERED = Finding("not_delivered", TRAINER)
DRAINED = Finding("drained", TRAINER, "warning")
BLACK_HOLE = Finding("link_broken", PLAYER)
DIFFERS = Finding("config_differs", "")

IN_CI = {
    "cleaned checkouts": Row(git_clean, set_up=checkouts),
    "full trainer": Row(fill_trainer, (Finding("holder_full", TRAINER), UNDELIVERED), small_trainer_and_old_games),
    "killed player": Row(partial(stop_player, number=signal.SIGKILL), (PLAYER_DOWN,)),
    "expired guest": Row(rental_faults.rejoin_after_expiry, rental=GUEST),
    "failing backup": Row(
        nothing, (Finding("backup_failing", TRAINER),), blocked_backup, lambda fleet: (fleet.folder / "volume").unlink()
    ),
}
SLOW = {
    "expired guest boots": Row(rental_faults.boot_after_expiry, rental=GUEST),
    "expired ephemeral member": Row(rental_faults.rejoin_after_expiry, rental=("--ephemeral",)),
    "refused guest": Row(rental_faults.rejoin_after_revocation, rental=(*GUEST, "--read", "code", "--quota", "1GB")),
    "skewed player": Row(play_with_fast_clock, rental=GUEST),
    "skewed guest of a run": Row(
        train_with_fast_clock, (Finding("rejected", RENTAL, "warning"),), rental=(*GUEST, "--write", "run7/*")
    ),
    "large packets never passed": Row(nothing, (BLACK_HOLE,), small_packets_only),
    "outdated rental": Row(outdate_rental, (DIFFERS,)),
    "games behind a symlink": Row(move_games_behind_symlink, (Finding("file_not_captured", PLAYER),)),
    "all stores deleted": Row(
        partial(delete_stores, nodes=(HOME, TRAINER, PLAYER)),
        (Finding("root_changed", HOME), Finding("root_changed", TRAINER), Finding("no_live_copy", "rental")),
    ),
    "one store deleted": Row(partial(delete_stores, nodes=(TRAINER,)), (Finding("root_changed", TRAINER, "warning"),)),
    "large packets stop leaving": Row(partial(drop_large_packets, direction="from"), (BLACK_HOLE,), player_behind_nat),
    "large packets stop arriving": Row(partial(drop_large_packets, direction="to"), (BLACK_HOLE,), player_behind_nat),
    "stopped trainer": Row(lambda fleet: fleet.terminate(TRAINER), (TRAINER_DOWN,)),
    "hung player": Row(partial(stop_player, number=signal.SIGSTOP), (PLAYER_DOWN,)),
    "hosts file edited on one host": Row(partial(edit_hosts_files, nodes=(PLAYER,)), (DIFFERS,)),
    "setting needs a restart": Row(change_listening_address, (Finding("config_not_applied", PLAYER, "warning"),)),
    "drained trainer": Row(drain, (DRAINED,)),
    "games without copies": Row(play_while_drained, (DRAINED, UNDELIVERED, Finding("at_risk", PLAYER))),
    "symlink at a model": Row(occupy_model_path, (Finding("not_delivered", PLAYER, "warning"),)),
    "unwritable replicas": Row(
        protect_replicas, (UNDELIVERED,), with_permissions, partial(set_mode_of_replicas, mode=0o755)
    ),
    "unreadable game": Row(play_unreadable_game, (Finding("file_unreadable", PLAYER),), with_permissions),
    "file of no kind": Row(
        lambda fleet: written(fleet, PLAYER, "results/elo.csv", b"1500"),
        (Finding("files_unprotected", PLAYER, "warning"),),
    ),
    "player behind NAT": Row(partial(stays_well, seconds=5), set_up=player_behind_nat),
    "busy database": Row(busy_database),
    "churn of rentals": Row(churn),
    "rolling upgrade": Row(rolling_upgrade, set_up=old_release),
    "quick reboot": Row(reboot),
    "published setting": Row(publish_setting),
}
TABLE = IN_CI | SLOW


@pytest.mark.main(cases=["killed player"])
@pytest.mark.slow(cases=list(SLOW))
@pytest.mark.release("self-play", cases=["large packets never passed"])
@pytest.mark.parametrize("row", TABLE.values(), ids=list(TABLE))
def test_all_views_agree_and_the_printed_remedy_works(row: Row) -> None:
    with operated_fleet() as fleet:
        row.set_up(fleet)
        fleet.write_hosts_file(*fleet.hosts)
        fleet.send_alerts(promptly=False)
        started(fleet)
        fleet.work()
        if row.rental:
            fleet.rent(RENTAL, *row.rental)
            rights = rental_faults.rights(fleet)

        row.event(fleet)
        if row.findings:
            fleet.send_alerts(promptly=True)
            answering = [node for node in fleet.hosts if Finding("node_down", node) not in row.findings]
            all_views_show(fleet, row.findings, answering)
            remedies = printed_remedies(fleet, row.findings[0].code)
            row.by_hand(fleet)
            for node, line in remedies.items():
                print(f"pasting `{line}` on {node}")
                fleet.paste(node, line)

        if row.rental:
            rental_faults.check_plays_with(fleet, rights)
        all_views_show(fleet, (), fleet.hosts)
        fleet.work()
        assert row.findings or not fleet.alerts()
