"""The hosts of `spore invite --ssh`, and the ports that both ends of a tunnel compute."""

from contextlib import suppress
from pathlib import Path
from random import Random

from node.base.ipc.errors import CommandError
from node.commands.workflows.ssh_invitation import parse_destination
from node.config import load_fleet
from node.config.tunnel_routes import TunnelEnd, tunnel_routes


def test_every_spelling_of_a_login_has_the_same_name_and_arguments() -> None:
    for seed in range(200):
        random = Random(seed)
        host = random.choice(["gpu", "root@203.0.113.7", "me@[2001:db8::1]"])
        port = random.randrange(1, 65536)
        words = random.choice([[f"{host}:{port}"], [f"ssh://{host}:{port}"], [host, f"-p {port}"]])
        words += ["-i '/my keys/pod'", *random.sample(["-L 8080:localhost:8080", "-tt", "-A", "-fN"], 2)]
        random.shuffle(words)
        name, arguments = parse_destination(random.choice(["", "ssh "]) + " ".join(words))
        assert name == f"{host}:{port}" == parse_destination(name).name
        assert sorted(arguments[:-2]) == ["-i/my keys/pod", f"-p{port}"]
        with suppress(CommandError):
            assert parse_destination("".join(random.choices("-pio :'[]@1\\", k=8))).arguments[-2] == "--"


def test_public_nodes_are_dialed_directly_from_behind_nat(tmp_path: Path) -> None:
    hosts = "a: {address: 10.0.0.1, issuer: true}, b: {address: nas.example.org}, c: {address: 1.2.3.4}, d: {}"
    (tmp_path / "distributed_hosts.yaml").write_text(f"cluster: x\nhosts: {{{hosts}}}\n")
    fleet = load_fleet(tmp_path)
    assert tunnel_routes(fleet, TunnelEnd("a", 7000)) == {"a": "127.0.0.1:7000", "b": "127.0.0.1:26071"}
    assert tunnel_routes(fleet, TunnelEnd("c", 7000)).keys() == {"a", "b", "c"}
