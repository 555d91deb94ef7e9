"""What a host must be before an agent is installed on it: each failure one sentence on standard output, exit code 1.

    python3 - look JSON      say what is there already, as JSON; checks nothing
    python3 - host JSON      check this host alone and say the same; marks its shared root, if it has one, and listens
                             at the agent's port until `end`, where no agent does
    python3 - peers JSON     reach the peers' ports; see the marks of mates in the shared root
    python3 - end JSON       end listening, remove the mark

Sent to hosts by Ansible. It needs nothing but Python, however old, and finds the one that the agent can run on.
"""

import glob
import importlib.util
import json
import os
import platform
import shutil
import socket
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor

LISTEN_SECONDS = 300  # by then every host of a slow fleet has dialled; an interrupted play leaves no listener behind
INSTALL_BYTES = 400 << 20  # a release is 170 MB, its bundle is unpacked beside it, and the one before stays
PEERS_MAX = 16  # dialled from each host: a closed port shows at any of them
END = b"spore-preflight-end"
PYTHONS = ("python3.11", "python3.12", "python3.13", "python3.14")  # beside an older python3: Ubuntu 22.04, RHEL 9
SYSTEMD = "/run/systemd/system"  # is there where it is the service manager: sd_booted(3)


def look(facts):
    """What is there already; `in_use` is the release in use, and the one before where there is one; `python` what a
    release is made with.

    The users' root is not looked at: a dead file server must not hold up who wants to remove its hosts.
    """
    identity, releases = os.path.join(facts["dir"], "identity"), os.path.join(facts["prefix"], "releases")
    current, previous = (os.path.join(facts["prefix"], name) for name in ("current", "previous"))
    links = [link for link in (current, previous) if os.path.islink(link)] if os.path.islink(current) else []
    complete = [os.path.dirname(path) for path in glob.glob(os.path.join(releases, "*", "requirements.txt"))]
    return {
        "systemd": os.path.isdir(SYSTEMD),
        "python": _python(),
        "running": _runs(facts),
        "service": os.path.exists("/etc/systemd/system/spore.service"),
        "identity": os.path.exists(os.path.join(identity, "node.pem")),
        "authority": os.path.exists(os.path.join(identity, "ca.key")),
        "releases": sorted(map(os.path.basename, complete)),
        "in_use": [os.path.basename(os.readlink(link)) for link in links],
    }


def _python():
    """This Python, else the first other one that is 3.11 or later; empty where there is none."""
    if sys.version_info >= (3, 11):  # noqa: UP036 - this file is run by whatever Python a host has
        return sys.executable
    places = os.pathsep.join((os.environ.get("PATH", os.defpath), "/usr/local/bin"))  # which `sudo` leaves out on RHEL
    for path in filter(None, (shutil.which(name, path=places) for name in PYTHONS)):
        hidden = os.path.realpath(path).split("/")[1] in ("root", "home")  # from the agent, by its unit
        usable = [path, "-c", "import venv"]
        if not hidden and subprocess.run(usable, stderr=subprocess.DEVNULL, check=False).returncode == 0:
            return path
    return ""


def _runs(facts):
    """Whether the agent runs, or is being started. Without systemd as `spore-spot.sh status` looks: that script may lie
    elsewhere, where somebody started it by hand."""
    if os.path.isdir(SYSTEMD):
        shown = subprocess.run(
            ["systemctl", "show", "--property=MainPID", "--value", "spore.service"], stdout=subprocess.PIPE, check=False
        )
        return shown.stdout.strip() not in (b"", b"0")
    try:
        with open(os.path.join(facts["dir"], "spot.pid")) as file, open(f"/proc/{file.read().strip()}/cmdline") as ran:
            return "spore-spot" in ran.read()
    except OSError:
        return False


def host(facts):
    """Problems of this host alone."""
    found = []
    python = _python()
    if not python:
        found.append(
            f"Python {platform.python_version()} is too old: install Python 3.11 or later, beside it if you like"
        )
    if python == sys.executable and importlib.util.find_spec("venv") is None:
        found.append("Python's module venv is missing: install the package python3-venv")
    found += _clock(facts) + _space(facts) + _name(facts) + _root(facts) + _port(facts)
    return found


def _clock(facts):
    offset = time.time() - facts["now"]
    if abs(offset) <= facts["clock_offset_seconds_max"]:
        return []
    return [f"the clock is {offset:.0f} s off that of the deploying machine: set it, and run a time service"]


def _space(facts):
    found = []
    free = shutil.disk_usage(_existing(facts["prefix"])).free
    if free < INSTALL_BYTES:
        found.append(f"{facts['prefix']} has {free >> 20} MB free, an installation needs {INSTALL_BYTES >> 20}")
    usage = shutil.disk_usage(_existing(facts["root"]))
    used = 100.0 * usage.used / (usage.used + usage.free)
    if usage.free < facts["min_free_bytes"]:
        found.append(
            f"{facts['root']} has {usage.free >> 20} MB free, below min_free_bytes, which is "
            f"{facts['min_free_bytes'] >> 20} MB: free space, or lower it in the host's entry"
        )
    elif used > facts["disk_cap_percent"]:
        found.append(
            f"the disk of {facts['root']} is {used:.0f}% full, above the cap of {facts['disk_cap_percent']:g}%: "
            "it could hold nothing for others; free space, raise max_disk_usage_percent, or say excluded: true"
        )
    return [] if facts["excluded"] else found


def _name(facts):
    """An identity that is there already must be this node's."""
    path = os.path.join(facts["dir"], "identity", "node.pem")
    if not os.path.exists(path) or facts["join_anew"] or shutil.which("openssl") is None:
        return []
    asking = ["openssl", "x509", "-noout", "-subject", "-nameopt", "multiline", "-in", path]
    subject = subprocess.run(asking, stdout=subprocess.PIPE, check=False).stdout.decode()
    names = [line.split("=", 1)[1].strip() for line in subject.splitlines() if "commonName" in line]
    if facts["node"] in names:
        return []
    return [f"{path} holds the identity of {names}, not of {facts['node']}: is this the right machine?"]


def _root(facts):
    """The node's folder is local; a shared root is there and can be written."""
    found = []
    if _file_system(facts["dir"]).startswith(("nfs", "cifs", "smb", "fuse.sshfs", "ceph", "lustre", "9p")):
        found.append(f"{facts['dir']} lies on a network file system: the node's folder must be on a local disk")
    if facts["mates"]:
        if not os.path.isdir(facts["root"]):
            return [*found, f"{facts['root']} does not exist: mount the folder shared with {', '.join(facts['mates'])}"]
        try:
            with open(_mark(facts, facts["node"]), "w") as mark:
                mark.write(facts["node"])
        except OSError as error:
            found.append(f"{facts['root']} cannot be written: {error}")
    return found


def _port(facts):
    """Nobody has the agent's port but an agent, or a preflight that was cut short."""
    if os.path.exists(os.path.join(facts["prefix"], "current")) or os.path.exists(_listening(facts)):
        return []
    with _api() as api:
        if _bind(api, facts["port"]):
            return []
    return [f"port {facts['port']} is used by another program: stop it, or choose another port"]


def _api():
    """As the agent's: one socket for IPv6 and IPv4, where the machine has both."""
    try:
        api = socket.socket(socket.AF_INET6)
        api.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        return api
    except OSError:
        return socket.socket(socket.AF_INET)


def _bind(api, port):
    api.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    try:
        api.bind(("", port))
    except OSError:
        return False
    return True


def listen(facts):
    """Leave a process behind that accepts and closes, until somebody on this machine says that it is over."""
    with _api() as api:
        if not _bind(api, facts["port"]):
            return  # an agent runs
        api.listen(64)
        with open(_listening(facts), "w"):
            pass
        if os.fork() == 0:
            os.setsid()
            for number in range(3):  # nobody waits for the end of our output
                os.dup2(os.open(os.devnull, os.O_RDWR), number)
            _accept(api)
            os._exit(0)


def _accept(api):
    ends = time.monotonic() + LISTEN_SECONDS
    while time.monotonic() < ends:
        api.settimeout(max(0.1, ends - time.monotonic()))
        try:
            caller, address = api.accept()
        except OSError:
            break
        with caller:
            caller.settimeout(1)
            if address[0] in ("127.0.0.1", "::ffff:127.0.0.1") and _read(caller) == END:
                break


def _read(caller):
    try:
        return caller.recv(64)
    except OSError:
        return b""


def peers(facts):
    """Which peers cannot be reached from here, and which mates do not share our root."""
    addresses = sorted(facts["peers"].items())
    first = next((i for i, (name, _) in enumerate(addresses) if name > facts["node"]), 0)
    chosen = [pair for pair in addresses[first:] + addresses[:first] if pair[0] != facts["node"] and pair[1]]
    with ThreadPoolExecutor(PEERS_MAX) as pool:
        reached = pool.map(lambda pair: _dial(pair, facts["seconds"]), chosen[:PEERS_MAX])
        found = [problem for problem in reached if problem]
    for root_peer in facts["mates"]:
        if root_peer in facts["peers"] and not os.path.exists(_mark(facts, root_peer)):
            found.append(
                f"{facts['root']} is not the folder that {root_peer} has there, though nfs_sharing_groups says so"
            )
    return found


def _dial(pair, seconds):
    """The port may open a moment later than the first try: its host is asked at the same time as we are."""
    name, address = pair
    where, _, port = address.rpartition(":")
    ends = time.monotonic() + seconds
    while True:
        try:
            socket.create_connection((where.strip("[]"), int(port)), timeout=seconds).close()
            return ""
        except OSError as error:
            if time.monotonic() + 0.5 > ends:
                return f"{name} does not answer at {address} ({error}): open that port, or correct its address"
            time.sleep(0.5)


def end(facts):
    if os.path.exists(_listening(facts)):
        _hush(facts)
    if facts["mates"] and os.path.exists(_mark(facts, facts["node"])):
        os.remove(_mark(facts, facts["node"]))
    return []


def _hush(facts):
    os.remove(_listening(facts))
    try:
        with socket.create_connection(("127.0.0.1", facts["port"]), timeout=1) as api:
            api.sendall(END)
    except OSError:
        pass


def _listening(facts):
    """Says that it is us who listen at this port, and no agent."""
    return f"/run/spore-preflight-{facts['port']}"


def _mark(facts, node):
    return os.path.join(facts["root"], ".spore-preflight-" + node)


def _existing(path):
    """The path, or what is above it and there."""
    while not os.path.exists(path):
        path = os.path.dirname(path)
    return path


def _file_system(path):
    """The type of the file system on which a path lies or will lie."""
    path, best, kind = os.path.realpath(_existing(path)), "", ""
    with open("/proc/self/mounts") as mounts:
        for line in mounts:
            place, name = line.split()[1:3]
            if (path + "/").startswith(place.rstrip("/") + "/") and len(place) >= len(best):
                best, kind = place, name
    return kind


if __name__ == "__main__":
    stage, facts = sys.argv[1], json.loads(sys.argv[2])
    if stage == "look":
        print(json.dumps(look(facts)))
        sys.exit()
    problems = {"host": host, "peers": peers, "end": end}[stage](facts)
    if problems:
        print("; ".join(problems))
        sys.exit(1)
    if stage == "host":
        listen(facts)
        print(json.dumps(dict(look(facts), root=os.path.exists(facts["root"]))))
