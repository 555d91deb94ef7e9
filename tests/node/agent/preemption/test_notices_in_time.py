"""A provider is asked often enough for its shortest notice."""

from node.agent.preemption.gcp import PREEMPTED_PATH, Gcp
from node.agent.preemption.metadata import Metadata
from tests.support.servers.metadata_servers import GcpService, serving


def test_gcp_is_asked_for_maintenance_several_times_within_its_sixty_seconds() -> None:
    """The maintenance request follows each long poll for a preemption."""
    service = GcpService()
    with serving(service) as url:
        source = Gcp(Metadata(url))
        source.poll()
        service.put(PREEMPTED_PATH, "TRUE")
        source.poll()
    assert int(service.asked[-1][1].partition("timeout_sec=")[2].partition("&")[0]) <= 60 / 4
