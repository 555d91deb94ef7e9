"""The card of the players. `node.agent.health` builds their rows, worst first."""

from node.agent.dashboard.fleet_map import WORDS
from node.base.ipc.interface import JsonObject
from node.base.render.players import latest_held

ROWS_MAX = 10  # a dialog lists the others


def with_causes(player: JsonObject) -> JsonObject:
    """Add the model to show. For the search, add the displayed state and the text of the player's problems."""
    causes = " ".join([problem["message"] for problem in player["problems"]])
    return {**player, "model": latest_held(player["models"]), "word": WORDS.get(player["state"], ""), "causes": causes}


def overview(players: list[JsonObject]) -> JsonObject:
    """Return the card's rows. The counts include the players without a row."""
    alive = [player for player in players if player["state"] == "alive"]
    return {
        "rows": players[:ROWS_MAX],
        "count": len(players),
        "alive": len(alive),
        "troubled": sum([player["problems"] != [] for player in players]),
        "behind": sum([not all(model["newest"] for model in player["models"]) for player in alive]),
    }
