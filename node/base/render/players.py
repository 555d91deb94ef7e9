"""Orders and prints the rows of players."""

import re
from collections.abc import Iterable
from typing import TYPE_CHECKING

from node.base.render.text import in_bytes, in_time, print_plain, print_table

if TYPE_CHECKING:
    from node.base.ipc.json_types.nodes import PlayerModel, PlayerRow

_EXTENSION = re.compile(r"\.[A-Za-z]\w*$")


def urgency(player: PlayerRow) -> tuple[bool, bool, bool, bool, str]:
    """Sort errors before warnings, then old models, and last the players that have gone without a problem."""
    severities = {problem["severity"] for problem in player["problems"]}
    has_newest = all(model["newest"] for model in player["models"])
    return "error" not in severities, not severities, player["state"] != "alive", has_newest, player["node"]


def print_players(players: Iterable[PlayerRow]) -> None:
    ranked = sorted(players, key=urgency)
    headings = ["player", "state", "model", "newest game", "games/min", "unsent", "problems"]
    print_table(headings, [_cells(player) for player in ranked], right=["newest game", "games/min", "unsent"])
    for player in ranked:
        for problem in player["problems"]:
            print_plain(problem["message"])


def _cells(player: PlayerRow) -> list[str | None]:
    game_age_s = player["newest_game_age_s"]
    unsent = in_bytes(player["unsent_bytes"]) if player["unsent_files"] else None
    if player["unsent_age_s"] is not None:
        unsent = f"{unsent} for {in_time(player['unsent_age_s'])}"
    return [
        player["node"],
        player["state"],
        _model(player["models"]) if player["models"] else None,
        "none" if game_age_s is None else in_time(game_age_s),
        f"{player['games_per_minute']:.1f}",
        unsent,
        ", ".join([problem["code"] for problem in player["problems"]]) or None,
    ]


def latest_held(models: list[PlayerModel]) -> PlayerModel | None:
    """Return the latest model that a player holds. Another one's name with a further extension is a checksum."""
    held = {model["name"]: model for model in models if model["version"]}
    latest = next(iter(held), "")
    return held.get(_EXTENSION.sub("", latest), held.get(latest))


def _model(models: list[PlayerModel]) -> str:
    shown = latest_held(models)
    if shown is None:
        return "none"
    is_newest = all(model["newest"] for model in models)
    return f"{shown['name'].rpartition('/')[2]} {shown['version'][:8]}" + " (old)" * (not is_newest)
