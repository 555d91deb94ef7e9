"""Has an operated fleet reject a rental, follows the advice that it prints, and checks its rights afterwards."""

import json
import re
import shlex
import time
from dataclasses import replace

from node.config import load_fleet
from node.config.stored_role import stored_role
from node.peers.pki.certificates import DAY_SECONDS
from node.peers.pki.identity import Identity
from tests.support.clusters.agents import GENEROUS_SECONDS
from tests.support.clusters.health_views import doctor, run, status_json
from tests.support.clusters.operated_fleet import HOME, PLAYER, OperatedFleet
from tests.support.clusters.rental_fleet import GAMES
from tests.support.paths import ROOT

RENTAL = "rental"
SCRIPT = ROOT / "deploy/spot/spore-spot.sh"


def rights(fleet: OperatedFleet) -> tuple[object, ...]:
    """Return everything that decides what the rental may do."""
    folder = fleet.nodes[RENTAL].folder
    facts = Identity.load(folder, now=0).facts
    scope = facts.scope and replace(facts.scope, token_id="")
    is_listed = RENTAL in load_fleet(fleet.nodes[HOME].folder).hosts
    return facts.ephemeral, scope, stored_role(folder), is_listed


def check_plays_with(fleet: OperatedFleet, former_rights: tuple[object, ...]) -> None:
    assert rights(fleet) == former_rights
    fleet.play(RENTAL)
    fleet.await_games()
    fleet.until(lambda: doctor(fleet, RENTAL) == (True, set()), "the rental is well", GENEROUS_SECONDS)
    is_guest = former_rights[1] is not None
    for node, may_read in ((HOME, True), (RENTAL, not is_guest)):
        read = run(fleet, node, "get", f"gamefile/{PLAYER}/{GAMES}/0.game", "-o", str(fleet.folder / f"read-{node}"))
        assert (read.returncode == 0) is may_read, read.stderr


def expire(fleet: OperatedFleet) -> None:
    """Stop the rental with an unsent game, and give it the certificate that it would have eight days later."""
    fleet.terminate(RENTAL)
    fleet.play(RENTAL)
    issuer, own = (Identity.load(fleet.nodes[name].folder, now=0) for name in (HOME, RENTAL))
    then = time.time() - 8 * DAY_SECONDS
    old = issuer.issue(own.renewal_csr(), RENTAL, ephemeral=True, now=then, scope=own.facts.scope)
    own.certificate_path.write_bytes(old)


def follow(fleet: OperatedFleet, advice: str) -> None:
    """Run exactly the commands in a message: `spore token` on the issuer, and the others on the rental."""
    token_line, *lines = re.findall(r"`(spore [^`]+)`", advice)
    token = fleet.spore(HOME, *shlex.split(token_line)[1:]).stdout.strip()
    for line in lines:
        fleet.paste(RENTAL, line.replace("TOKEN", token))


def rejoin_after_expiry(fleet: OperatedFleet) -> None:
    expire(fleet)
    follow(fleet, run(fleet, RENTAL, "agent").stderr)
    fleet.start(RENTAL)


def rejoin_after_revocation(fleet: OperatedFleet) -> None:
    fleet.spore(HOME, "revoke", RENTAL)
    fleet.play(RENTAL)
    await_rejection(fleet)
    follow(fleet, json.loads(run(fleet, RENTAL, "status", "--json").stdout)["shut_out"].partition("To rejoin")[2])


def await_rejection(fleet: OperatedFleet) -> None:
    """Wait until the rental lists its rejection, and does not blame the other nodes."""

    def codes() -> set[str]:
        return {finding.code for finding in status_json(fleet, RENTAL)[1]}

    fleet.until(lambda: "rejected" in codes(), "the rental knows", GENEROUS_SECONDS)
    assert "node_down" not in codes()


def script_line(fleet: OperatedFleet, *words: str, token: str = "") -> str:
    variables = [f"SPORE_TOKEN={token}", f"SPORE_PREFIX={fleet.folder}", "SYSTEMD_OFFLINE=1"]
    return shlex.join(["env", *variables, "sh", str(SCRIPT), *words])


def boot_after_expiry(fleet: OperatedFleet) -> None:
    expire(fleet)
    fleet.cleanups.callback(fleet.paste, RENTAL, script_line(fleet, "stop"))
    fleet.paste(RENTAL, script_line(fleet, "start", token=fleet.tokens[RENTAL]))
    fleet.paste(RENTAL, script_line(fleet, "ready", "--wait"))


def restart_with_clock(fleet: OperatedFleet, ahead_seconds: int) -> None:
    fleet.terminate(RENTAL)
    variables = (f"PYTHONPATH={ROOT}/tests/stress/blackbox/wrong_clock", f"WRONG_CLOCK_SECONDS={ahead_seconds}")
    fleet.nodes[RENTAL].prefix = ("env", *variables)
    fleet.start(RENTAL)
