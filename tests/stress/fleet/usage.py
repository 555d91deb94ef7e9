"""The steps in which an unprivileged login user works on an installed self-play fleet.

alpha and epsilon train, and gamma plays. beta is a listed rental that is down. Unlisted rentals join with the spot
script.
"""

import re
import shutil
from typing import Any

import yaml

from tests.stress.fleet.fleet import Fleet
from tests.stress.fleet.hosts import LOGIN
from tests.stress.fleet.loop import LARGE_GAMES, TRAINERS
from tests.stress.fleet.training import Training
from tests.support.paths import ROOT
from tests.support.programs.self_play_programs import OLD_SCHEMA

ABSENT = "beta"
RENTAL = "rental"  # the node name that the rented machines use, one after another


def the_hosts_file_describes_a_self_play_fleet(fleet: Fleet) -> None:
    fleet.set_keys("alpha", "role: training")
    fleet.set_keys("gamma", "role: selfplay")
    set_kinds(fleet, example_kinds())


def one_listed_rental_is_down(fleet: Fleet) -> None:
    host = fleet.host(ABSENT)
    host.set_connected(False)
    login = f"ssh: {{user: {LOGIN}, key: ~/.ssh/fleet}}"
    fleet.hosts_file += f"  {ABSENT}: {{address: {host.address}, provider: vast, ephemeral: true, {login}}}\n"


def the_login_user_has_an_unchanged_account_and_gives_up_sudo(fleet: Fleet) -> None:
    for host in fleet.hosts:
        assert fleet.as_user(host.name, "echo $HOME $SHELL $(id -gn)").split() == [f"/home/{LOGIN}", "/bin/bash", LOGIN]
    for host in (*fleet.hosts, *fleet.spare):
        (host.root / "etc/sudoers.d" / LOGIN).unlink()


def a_rental_joins_through_the_spot_script_and_the_loop_starts(fleet: Fleet) -> None:
    for host in fleet.hosts:
        fleet.loop.set_up(host.name)
    fleet.loop.play("gamma")
    rent(fleet, "eta", RENTAL)
    fleet.loop.play("eta", LARGE_GAMES, OLD_SCHEMA)
    fleet.loop.promote(TRAINERS[0])
    fleet.loop.read_all_games()


def a_trainer_merges_the_games_and_the_rental_is_lost(fleet: Fleet) -> None:
    assert fleet.loop.call(TRAINERS[0], "merge_and_clean_up")
    fleet.loop.lose("eta")


def a_run_in_a_home_directory_continues_on_a_host_without_systemd(fleet: Fleet) -> None:
    training = Training(fleet, "run7")
    attempt = training.train("alpha", 200, observer="epsilon")
    training.preempt("alpha", attempt)
    training.finish("epsilon", 400)


def a_new_machine_replaces_the_rental_and_the_loop_goes_on(fleet: Fleet) -> None:
    rent(fleet, "theta", RENTAL)
    fleet.loop.play("theta")
    fleet.loop.promote(TRAINERS[1])


def the_players_stop_and_no_game_is_missing(fleet: Fleet) -> None:
    for host in list(fleet.loop.workers):
        fleet.loop.stop(host)
    fleet.loop.read_all_games()
    fleet.loop.export(TRAINERS[0])
    counts = {host: len(games) for host, games in fleet.loop.promised.items()}
    print(f"   {fleet.loop.promotions} models; games: {counts}")


def example_kinds() -> dict[str, Any]:
    return dict(yaml.safe_load((ROOT / "distributed_hosts.yaml").read_text())["kinds"])


def set_kinds(fleet: Fleet, kinds: dict[str, Any]) -> None:
    line = yaml.safe_dump(kinds, default_flow_style=True, width=10_000)
    rest = re.sub(r"^kinds:.*\n", "", fleet.hosts_file, flags=re.MULTILINE)
    fleet.hosts_file = f"kinds: {line}{rest}"


def rent(fleet: Fleet, name: str, node: str) -> None:
    """Run a provider's start-up script as root on a spare machine."""
    for file in ("dist/spore-bundle.tar.gz", "deploy/spot/spore-spot.sh"):
        shutil.copy(fleet.control.checkout / file, fleet.host(name).root / "root")
    token = fleet.as_user("alpha", "spore token --ephemeral --role selfplay").strip()
    variables = f"SPORE_TOKEN={token} SPORE_BUNDLE=spore-bundle.tar.gz SPORE_NODE={node} SPORE_USER={LOGIN}"
    variables += " SPORE_ROOT=/srv/go"
    fleet.on(name, f"export {variables}; sh spore-spot.sh start && sh spore-spot.sh ready --wait 300", 400.0)
    fleet.loop.set_up(name, "/srv/go")
