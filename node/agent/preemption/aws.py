"""Polls the AWS instance metadata service (IMDSv2) every five seconds.

`spot/instance-action` is 404 until two minutes before the interruption. A rebalance recommendation may come earlier and
has no deadline. Nor does hibernation: processes resume afterwards, so the agent must not exit. See "Spot Instance
interruption notices", "EC2 instance rebalance recommendations" and "Hibernate interrupted Spot Instances".

Each request needs a token from a PUT; 401 means that it has expired. By default the PUT's response may make only one
hop, so it never reaches a container ("Configure the Instance Metadata Service options").
"""

import json
from dataclasses import dataclass, field

from node.agent.preemption.metadata import Answer, Metadata
from node.agent.preemption.notice import PollResult, PreemptionNotice, SourceError, read_time

TOKEN_SECONDS = 21_600  # the maximum that AWS allows
ASK_SECONDS_MAX = 4.0  # shorter than the polling interval
TOKEN_PATH = "/latest/api/token"  # noqa: S105 - a path
ACTION_PATH = "/latest/meta-data/spot/instance-action"
REBALANCE_PATH = "/latest/meta-data/events/recommendations/rebalance"
HOP_LIMIT = (
    "in a container this means a hop limit of 1: `aws ec2 modify-instance-metadata-options --instance-id ID "
    "--http-put-response-hop-limit 2` fixes that"
)
LIFE_PATH = "/latest/meta-data/instance-life-cycle"


@dataclass(slots=True)
class Aws:
    metadata: Metadata = field(default_factory=Metadata)
    interval_seconds: float = 5.0
    _token: str = ""
    _spot: str | None = None  # None until the first poll

    def poll(self) -> PollResult:
        if self._spot is None:
            life = self._get(LIFE_PATH)
            self._spot = (
                "AWS reports that it is a spot instance" if life.status == 200 and life.text.strip() == "spot" else ""
            )
        return PollResult(self._action() or self._rebalance(), self._spot)

    def _action(self) -> PreemptionNotice | None:
        found = self._read(ACTION_PATH)
        if found is None:
            return None
        action, at = found.get("action", "end"), read_time(str(found.get("time", "")))
        if action == "hibernate":
            return PreemptionNotice(None, "AWS will hibernate this instance; its processes resume when it wakes")
        return PreemptionNotice(at, f"AWS will {action} this instance at {found.get('time', 'an unknown time')}")

    def _rebalance(self) -> PreemptionNotice | None:
        if self._read(REBALANCE_PATH) is None:
            return None
        return PreemptionNotice(None, "AWS recommends a rebalance: this instance may be reclaimed soon")

    def _read(self, path: str) -> dict[str, object] | None:
        """Return the JSON object at a path, or None for 404."""
        answer = self._get(path)
        if answer.status == 404:
            return None
        try:
            found = json.loads(answer.text) if answer.status == 200 else None
        except ValueError:
            found = None
        if not isinstance(found, dict):
            raise SourceError(f"AWS metadata returned no JSON object for {path} (HTTP {answer.status})")
        return found

    def _get(self, path: str) -> Answer:
        """Send a GET with the current token, and retry once with a new token after 401."""
        for _ in range(2):
            self._token = self._token or self._new_token()
            answer = self.metadata.ask("GET", path, {"X-aws-ec2-metadata-token": self._token}, ASK_SECONDS_MAX)
            if answer.status != 401:
                return answer
            self._token = ""
        raise SourceError("the AWS metadata service rejected the token that it just issued")

    def _new_token(self) -> str:
        lifetime = {"X-aws-ec2-metadata-token-ttl-seconds": str(TOKEN_SECONDS)}
        try:
            answer = self.metadata.ask("PUT", TOKEN_PATH, lifetime, ASK_SECONDS_MAX)
        except SourceError as error:
            raise SourceError(f"{error}; {HOP_LIMIT}") from error
        if answer.status != 200 or not answer.text:
            raise SourceError(f"AWS refused a metadata (IMDSv2) token: HTTP {answer.status}")
        return answer.text
