"""Detects the cloud provider from the firmware's DMI data and the environment, without using the network.

| sign | provider |
|---|---|
| DMI vendor `Amazon EC2` | aws |
| DMI product `Google Compute Engine` | gcp; with `KUBERNETES_SERVICE_HOST`, gke |
| DMI chassis tag of Azure | azure |
| `RUNPOD_POD_ID` | runpod, ephemeral |
| `VAST_CONTAINERLABEL`, `VAST_TCP_PORT_…` | vast, ephemeral |
| `SLURM_JOB_ID` | a job's node: ephemeral |
| `KUBERNETES_SERVICE_HOST` | a pod: 30 s between SIGTERM and SIGKILL unless its manifest says otherwise |

A metadata request would prove nothing, because on another network anyone could answer at that address.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from protocol.fleet import PROVIDER_FLUSH_SECONDS

DMI_FOLDER = Path("/sys/class/dmi/id")
# prefixes of the variables that `detect` reads
MACHINE_VARIABLES = (
    "RUNPOD_POD_ID",
    "VAST_CONTAINERLABEL",
    "VAST_TCP_PORT_",
    "SLURM_JOB_ID",
    "KUBERNETES_SERVICE_HOST",
)
DMI_BYTES_MAX = 200
AZURE_CHASSIS_TAG = "7783-7084-3265-9085-8269-3286-77"  # the same on every Azure machine; cloud-init uses it too
POD_FLUSH_SECONDS = 25.0  # terminationGracePeriodSeconds is 30 by default


@dataclass(frozen=True, slots=True)
class Machine:
    """The detected defaults for this node's entry in the hosts file. "" and None mean unknown."""

    provider: str = ""
    ephemeral: str = ""  # why the machine is ephemeral
    flush_seconds: float | None = None


def detect(environment: Mapping[str, str], dmi: Path = DMI_FOLDER) -> Machine:
    """Detect the machine. The environment takes precedence: it says more about a container's lifetime than firmware."""
    pod = "KUBERNETES_SERVICE_HOST" in environment
    if environment.get("RUNPOD_POD_ID"):
        return Machine("runpod", "RUNPOD_POD_ID is set: a RunPod pod", PROVIDER_FLUSH_SECONDS["runpod"])
    if any(name == "VAST_CONTAINERLABEL" or name.startswith("VAST_TCP_PORT_") for name in environment):
        return Machine("vast", "a variable VAST_… is set: a Vast.ai instance")
    provider = _provider_in_firmware(dmi)
    if provider == "gcp" and pod:
        provider = "gke"
    if environment.get("SLURM_JOB_ID"):
        return Machine(provider, "SLURM_JOB_ID is set: the node is released when the job ends")
    if provider == "gke":
        return Machine(provider, flush_seconds=PROVIDER_FLUSH_SECONDS["gke"])
    return Machine(provider, flush_seconds=POD_FLUSH_SECONDS if pod else None)


def _provider_in_firmware(dmi: Path) -> str:
    if "amazon ec2" in (_read(dmi, "sys_vendor") + _read(dmi, "bios_vendor")).lower():
        return "aws"
    if _read(dmi, "product_name") == "Google Compute Engine":
        return "gcp"
    if _read(dmi, "chassis_asset_tag") == AZURE_CHASSIS_TAG:
        return "azure"
    return ""


def _read(dmi: Path, name: str) -> str:
    try:
        with (dmi / name).open("rb") as file:
            return file.read(DMI_BYTES_MAX).decode(errors="replace").strip()
    except OSError:
        return ""
