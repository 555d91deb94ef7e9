"""Runs Syncthing devices on loopback, each with a folder per sender that all receivers get.

The options are those of https://docs.syncthing.net/users/config.html. Nothing contacts another host.
"""

import os
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from xml.etree.ElementTree import Element, ElementTree, SubElement

from node.cli.demo.local_fleet import free_ports

OPTIONS = {
    "globalAnnounceEnabled": "false",
    "localAnnounceEnabled": "false",
    "relaysEnabled": "false",
    "natEnabled": "false",
    "startBrowser": "false",
    "crashReportingEnabled": "false",
    "urAccepted": "-1",
    "autoUpgradeIntervalH": "0",
    "setLowPriority": "false",  # like the agents
    "reconnectionIntervalS": "5",
}
WATCHER = {"fsWatcherEnabled": "true", "fsWatcherDelayS": "1", "rescanIntervalS": "3600"}  # the shortest delay


def folder_of(top: Path, device: str, sender: str) -> Path:
    return top / device / "folders" / sender


def _new_device(home: Path) -> str:
    """Create a device's key, and return its ID."""
    subprocess.run(["syncthing", "generate", "--no-default-folder", f"--home={home}"], check=True, capture_output=True)
    return subprocess.check_output(["syncthing", "serve", "--device-id", f"--home={home}"], text=True).split()[-1]


def _configuration(
    top: Path, device: str, peers: Sequence[str], is_sender: bool, ids: dict[str, str], addresses: dict[str, str]
) -> Element:
    root = Element("configuration", version="35")
    for sender in [device] if is_sender else peers:
        path = folder_of(top, device, sender)
        (path / ".stfolder").mkdir(parents=True)
        direction = "sendonly" if is_sender else "receiveonly"
        folder = SubElement(root, "folder", WATCHER, id=sender, path=str(path), type=direction)
        for peer in peers if is_sender else [sender]:
            SubElement(folder, "device", id=ids[peer])
    for peer in peers:
        SubElement(SubElement(root, "device", id=ids[peer]), "address").text = addresses[peer]
    SubElement(root, "gui", enabled="false")
    options = SubElement(root, "options")
    for name, value in {**OPTIONS, "listenAddress": addresses[device]}.items():
        SubElement(options, name).text = value
    return root


@contextmanager
def syncthing_devices(top: Path, senders: Sequence[str], receivers: Sequence[str]) -> Iterator[dict[str, int]]:
    """Start all devices, and yield their process IDs."""
    devices = [*senders, *receivers]
    ids = {device: _new_device(top / device) for device in devices}
    addresses = {
        device: f"tcp://127.0.0.1:{port}" for device, port in zip(devices, free_ports(len(devices)), strict=True)
    }
    env = {**os.environ, "STMONITORED": "yes"}  # otherwise a monitor process starts the real one
    pids = {}
    with ExitStack() as stack:
        for device in devices:
            is_sender = device in senders
            configuration = _configuration(top, device, receivers if is_sender else senders, is_sender, ids, addresses)
            ElementTree(configuration).write(top / device / "config.xml")
            command = ["syncthing", "serve", "--no-browser", "--no-upgrade", f"--home={top / device}"]
            process = subprocess.Popen(command, env=env, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
            stack.enter_context(process)
            stack.callback(process.kill)
            pids[device] = process.pid
        yield pids
