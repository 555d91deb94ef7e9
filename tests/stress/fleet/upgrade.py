"""The steps that install the fleet of `usage` with the last release, and upgrade it while the self-play loop runs.

delta is a further player, which misses the upgrade. The agents begin with the account `spore`, except on alpha.
"""

import shutil
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import yaml

from tests.stress.fleet.fleet import HOSTS_FILE, Fleet
from tests.stress.fleet.hosts import LOGIN
from tests.stress.fleet.loop import LARGE_GAMES, TRAINERS, TRAINING_SECONDS
from tests.stress.fleet.training import Training
from tests.stress.fleet.usage import ABSENT, RENTAL, rent
from tests.support.clusters.released import VERSION
from tests.support.programs.self_play_programs import MODEL, OLD_SCHEMA

WITH_OWN_ACCOUNT = ("gamma", "delta", "epsilon")
# The login user can write into the root of an agent with its own account only after this.
SHARE_THE_ROOT = f"""set -e
usermod --append --groups spore {LOGIN}
cd /var/lib/spore/files
install -d -o spore -g spore -m 2775 data data/games models
"""


def the_released_playbook_installs_the_fleet(fleet: Fleet) -> None:
    fleet.edit_host("delta", "provider: lambda, role: training", "provider: runpod, role: selfplay, ephemeral: true")
    (fleet.control.playbooks / "host_vars").mkdir()
    settings = dict.fromkeys(WITH_OWN_ACCOUNT, "spore_agent_user: spore\n")
    settings["alpha"] = "spore_agent_group: spore\n"  # only the agents could read the replicas of a private root
    variables = {fleet.control.playbooks / f"host_vars/{name}.yml": text for name, text in settings.items()}
    for file, text in variables.items():
        file.write_text(text)

    old = fleet.control.released
    fleet.control.shell(". .venv/bin/activate")
    fleet.control.shell("cd deploy/ansible")
    inventory = fleet.control.playbooks / HOSTS_FILE
    fleet.control.shell(f"env -C {old}/deploy/ansible PYTHONPATH={old} ansible-playbook -i {inventory} site.yml")
    assert all(fleet.release(host.name).startswith(VERSION) for host in fleet.hosts)
    for file in variables:
        file.unlink()  # an installed agent keeps its account
    for name in WITH_OWN_ACCOUNT:
        fleet.on(name, SHARE_THE_ROOT)


def a_rental_joins_through_the_released_script_and_the_loop_starts(fleet: Fleet) -> None:
    for file in ("dist/spore-bundle.tar.gz", "deploy/spot/spore-spot.sh"):
        shutil.copy(fleet.control.released / file, fleet.host("zeta").home)
    token = fleet.as_user("alpha", "spore token --ephemeral --role selfplay").strip()
    variables = f"SPORE_TOKEN={token} SPORE_BUNDLE=spore-bundle.tar.gz SPORE_NODE={RENTAL}"
    fleet.as_user("zeta", f"{variables} sh spore-spot.sh start")
    fleet.until("the rental is ready", lambda: fleet.as_user("zeta", "sh spore-spot.sh ready && echo ready"), 300.0)
    fleet.loop.set_up("zeta", ".spore/files")
    for host in fleet.hosts:
        fleet.loop.set_up(host.name)
    fleet.loop.play("gamma", LARGE_GAMES)
    fleet.loop.play("delta")
    fleet.loop.play("zeta", schema=OLD_SCHEMA)
    _train_once(fleet)


def the_hosts_that_answer_are_upgraded_and_keep_their_accounts(fleet: Fleet) -> None:
    """delta keeps playing without a network."""
    fleet.host("delta").set_connected(False)
    ((_, result),) = _while_training(fleet, lambda: list(fleet.follow("Upgrade", without=("make ",))))
    assert result.absent == {ABSENT, "delta"}, result.output[-3_000:]
    accounts = {"alpha": LOGIN, "gamma": "spore", "epsilon": "spore"}
    assert {name: fleet.account(name) for name in accounts} == accounts
    assert {fleet.release(name) for name in accounts} == {fleet.control.bundled}


def a_later_run_upgrades_the_host_that_was_absent(fleet: Fleet) -> None:
    fleet.host("delta").set_connected(True)
    fleet.until("delta is back with the old release", lambda: fleet.release("delta").startswith(VERSION))
    before = {host.name: fleet.started(host.name) for host in fleet.hosts}
    _while_training(fleet, lambda: fleet.play("upgrade.yml"))
    fleet.loop.note_drain()
    assert fleet.release("delta") == fleet.control.bundled
    assert [name for name in before if fleet.started(name) != before[name]] == ["delta"]
    assert "canary" not in fleet.as_user("alpha", "spore ls '*~*'")


def the_rental_ends_with_a_notice_and_its_successor_has_the_new_release(fleet: Fleet) -> None:
    fleet.loop.stop("zeta")
    fleet.as_user("zeta", "sh spore-spot.sh stop")
    fleet.host("zeta").cut_off()
    rent(fleet, "eta", RENTAL)
    fleet.loop.play("eta", LARGE_GAMES, OLD_SCHEMA)


def the_page_switches_the_agents_to_the_login_user(fleet: Fleet) -> None:
    _while_training(fleet, lambda: list(fleet.follow("Switching the account")))
    assert {fleet.account(host.name) for host in fleet.hosts} == {LOGIN}


def an_own_playbook_installs_the_listed_rental(fleet: Fleet) -> None:
    """It uses the installed collection and an INI inventory. The switched hosts keep their account."""
    absent = fleet.host(ABSENT)
    absent.set_connected(True)
    fleet.spare.remove(absent)
    fleet.hosts.append(absent)

    control = fleet.control
    own = control.home / "operations"
    shutil.copytree(control.playbooks / "group_vars", own / "group_vars")
    (own / "hosts.ini").write_text("".join(f"{host.name} ansible_host={host.address}\n" for host in fleet.hosts))
    variables = {
        "spore_hosts_file": str(control.playbooks / HOSTS_FILE),
        "spore_agent_bundle": str(control.checkout / "dist/spore-bundle.tar.gz"),
    }
    play = {"hosts": "all", "become": True, "vars": variables, "roles": ["spore.fleet.spore_agent"]}
    (own / "gpus.yml").write_text(yaml.safe_dump([play]))
    control.shell(f"ansible-galaxy collection build --output-path {own} {control.checkout}")
    control.shell(f"ansible-galaxy collection install {own}/*.tar.gz")
    login = f"--user {LOGIN} --key-file {control.key} --ssh-common-args='-o StrictHostKeyChecking=accept-new'"
    control.shell(f"env -C {own} {control.other_ansible()} playbook -i hosts.ini {login} gpus.yml")
    assert {fleet.account(host.name) for host in fleet.hosts} == {LOGIN}

    fleet.loop.set_up(ABSENT)
    fleet.loop.play(ABSENT)
    fleet.loop.promote(TRAINERS[0])
    fleet.loop.read_all_games()
    fleet.loop.export(TRAINERS[1])


def a_run_on_a_rental_that_vanishes_continues_on_a_switched_host(fleet: Fleet) -> None:
    training = Training(fleet, "run8")
    attempt = training.train("theta", 200, observer="gamma")
    fleet.loop.lose("theta")
    attempt.kill()
    attempt.communicate()
    training.finish("gamma", 400)


def _train_once(fleet: Fleet) -> None:
    """Read all games, and promote a model."""
    fleet.loop.read_all_games(TRAINERS[:1])
    fleet.loop.promote(TRAINERS[0], loaded_as=MODEL)


def _while_training[Result](fleet: Fleet, operation: Callable[[], Result]) -> Result:
    with ThreadPoolExecutor(1) as operator:
        running = operator.submit(operation)
        while not running.done():
            _train_once(fleet)
            time.sleep(TRAINING_SECONDS)
        return running.result()
