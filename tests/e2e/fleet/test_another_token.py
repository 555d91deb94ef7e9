"""A pasted token applies to a machine that has joined before, and a guest gets no secrets."""

import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from node.base.ipc.errors import CommandError
from node.cli.demo.local_fleet import LocalFleet, free_ports
from node.commands.restore.source import Source
from node.commands.workflows.background import agent_process
from node.peers.pki.certificates import DAY_SECONDS, CertificateFacts, issue
from node.peers.pki.identity import CA_KEY, Identity
from tests.support.clusters.agents import running
from tests.support.clusters.rented import Machine
from tests.support.servers.buckets import Store, served_fixture, store_fixture  # noqa: F401 - fixtures

pytestmark = pytest.mark.processes
HOME = {"home": {"provider": "one"}}


@pytest.fixture
def home() -> Iterator[LocalFleet]:
    with running(HOME) as fleet:
        yield fleet


@pytest.fixture
def gpu(tmp_path: Path) -> Iterator[Machine]:
    with Machine(tmp_path / "gpu") as machine:
        yield machine


def token(home: LocalFleet, write: str = "", read: str = "none") -> str:
    """Return a token with one use. Without `write`, it is a member's."""
    scope = {"guest": True, "write": [write], "read": [read]} if write else {}
    return str(home.ask("home", "token", ttl_seconds=3600, uses=1, ephemeral=True, **scope)["token"])


def paste(gpu: Machine, word: str, name: str, *options: str, first: str = ":") -> Machine:
    gpu.env["SPORE_TOKEN"] = word
    gpu.outputs = gpu.outputs.with_name(name)
    return gpu.start(name, ["sh", "-c", f"{first}; echo {name} >{gpu.outputs}/result"], *options)


def await_result(home: LocalFleet, name: str) -> None:
    target = home.folder / f"restored-{name}"

    def arrived() -> bool:
        home.spore("home", "restore", name, str(target), check=False)
        return (target / "result").exists()

    home.until(arrived, f"home has the result of {name}")


def facts(gpu: Machine) -> CertificateFacts:
    return Identity.load(gpu.data, now=0).facts


def expire(home: LocalFleet, gpu: Machine) -> None:
    gpu.spore("stop", "--now")
    issuer, own = Identity.load(home.nodes["home"].folder, now=0), Identity.load(gpu.data, now=0)
    signing = ((issuer.folder / CA_KEY).read_bytes(), issuer.authority_pem, own.renewal_csr(), own.node)
    old = issue(*signing, ephemeral=True, now=time.time() - 8 * DAY_SECONDS, scope=own.facts.scope)
    own.certificate_path.write_bytes(old)


@pytest.mark.main
def test_another_scope_applies_beside_a_live_run(home: LocalFleet, gpu: Machine, tmp_path: Path) -> None:
    for name in ("one", "two"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "data").write_text(name * 100_000)
        home.spore("home", "watch", str(tmp_path / name))
    first, second, revoked = token(home, "a-*", "one"), token(home, "b-*", "two"), token(home, "c-*")
    home.spore("home", "token", "revoke", revoked)
    gpu.join(first, "gpu")
    waiting = f"echo began; until [ -e {tmp_path}/end ]; do sleep 0.1; done"
    paste(gpu, first, "a-1", "--input", f"one={gpu.disk}/one", first=waiting).heard("began")
    live, agent = gpu.process, agent_process(gpu.data)

    assert paste(gpu, second, "b-1", "--input", f"two={gpu.disk}/two").wait() == 0, gpu.said()
    certificate = facts(gpu)
    assert [gpu.spore("join", word) for word in (first, second, revoked, "spore1-cut")] == [0, 0, 1, 1], gpu.said()
    assert (facts(gpu), agent_process(gpu.data)) == (certificate, agent)
    (tmp_path / "end").touch()
    assert live.wait() == 0, gpu.said()
    await_result(home, "a-1")
    await_result(home, "b-1")


@pytest.mark.parametrize(
    "change", ["revoked", *(pytest.param(each, marks=pytest.mark.soak) for each in ("expired", "removed", "moved"))]
)
def test_unsent_saves_arrive_with_a_new_token(home: LocalFleet, gpu: Machine, tmp_path: Path, change: str) -> None:
    first = token(home, "a-*", "old")
    gpu.join(first, "gpu")
    key = (gpu.data / "identity/node.key").read_bytes()
    waiting = f"echo began; until [ -e {tmp_path}/end ]; do sleep 0.1; done"
    paste(gpu, first, "a-1", "--safe-wait", "1", first=waiting).heard("began")
    if change in ("revoked", "removed"):
        home.spore("home", "revoke", "gpu")
    else:
        home.kill("home")
    (tmp_path / "end").touch()
    assert gpu.wait() == 74, gpu.said()
    if change == "expired":
        expire(home, gpu)
    if change == "moved":
        node = home.nodes["home"]
        hosts = node.folder / "distributed_hosts.yaml"
        hosts.write_text(hosts.read_text().replace(f":{node.port}", f":{free_ports(1)[0]}"))
    if change in ("expired", "moved"):
        home.start("home")
    if change == "removed":
        home.spore("home", "remove", "gpu")

    assert paste(gpu, token(home, "a-*"), "a-2").wait() == 0, gpu.said()
    await_result(home, "a-1")
    assert ("*/old" in facts(gpu).scope.read) == (change == "moved")
    assert ((gpu.data / "identity/node.key").read_bytes() == key) == (change in ("expired", "moved"))


@pytest.mark.soak
def test_a_guest_is_promoted_and_a_member_is_never_demoted(home: LocalFleet, gpu: Machine) -> None:
    assert paste(gpu, token(home, "a-*"), "a-1").wait() == 0, gpu.said()
    assert paste(gpu, token(home), "b-1").wait() == 0, gpu.said()
    gpu.spore("stop")
    assert paste(gpu, token(home, "a-*"), "b-2").wait() == 0, gpu.said()
    expire(home, gpu)
    assert paste(gpu, token(home), "b-3").wait() == 0, gpu.said()
    expire(home, gpu)
    assert paste(gpu, token(home, "a-*"), "a-2").wait() == 0, gpu.said()
    assert facts(gpu).scope is None


def test_another_cluster_gets_a_second_node(home: LocalFleet, gpu: Machine) -> None:
    gpu.join(token(home, "a-*"), "gpu")
    certificate = facts(gpu)
    with running(HOME) as other:
        assert paste(gpu, token(other, "b-*"), "b-1").wait() == 0, gpu.said()
        await_result(other, "b-1")
        assert facts(gpu) == certificate
        assert gpu.spore("safe") == 0, gpu.said()
        (second,) = gpu.data.glob("clusters/*")
        (gpu.data / "files/unsent").write_text("outside its scope")
        assert gpu.spore("safe", "--deadline", "1", "--dir", second) == 1, gpu.said()
    (second / "files/also-unsent").write_text("only here")
    assert gpu.spore("safe", "--deadline", "1") == 1, gpu.said()
    assert "also-unsent" in gpu.said()


def test_the_second_node_becomes_the_default_when_the_first_is_abandoned(home: LocalFleet, gpu: Machine) -> None:
    gpu.env.pop("SPORE_DIR", None)
    gpu.env["HOME"] = str(gpu.disk)
    gpu.data = gpu.disk / ".spore"
    gpu.join(token(home, "a-*"), "gpu")
    with running(HOME) as other:
        word = token(other, "b-*")
        assert paste(gpu, word, "b-1").wait() == 0, gpu.said()
        assert gpu.spore("leave", "--abandon") == 2, "its cluster is alive"
        home.kill("home")
        gpu.spore("stop", "--now")
        (gpu.data / "files/unsent").write_text("only here")
        assert gpu.spore("safe") != 0

        assert gpu.spore("leave", "--abandon") == 0, gpu.said()
        assert gpu.spore("leave", "--abandon") == 2, "nothing replaces the new node"
        assert gpu.spore("logs", "b-1") == 0, gpu.said()
        assert paste(gpu, word, "b-2").wait() == 0, gpu.said()
        assert gpu.spore("safe") == 0, gpu.said()
        assert (gpu.data / "files/unsent").exists()

        (gpu.data / "clusters/third").mkdir()
        (gpu.data / "identity.abandoned").rename(gpu.data / "clusters/third/identity")
        assert gpu.spore("safe") != 0, "the nodes in the former default directory are still asked"


def test_an_expired_certificate_does_not_claim_a_name_that_another_node_has(home: LocalFleet, gpu: Machine) -> None:
    assert gpu.spore("join", token(home, "a-*"), "--node", "gpu") == 0
    expire(home, gpu)
    certificate = facts(gpu)
    with Machine(gpu.disk.with_name("other")) as other:
        other.join(token(home, "b-*"), "gpu")
        home.until(lambda: home.ask("home", "peers"), "home knows the other guest")
        assert gpu.spore("join", token(home, "c-*")) == 0, gpu.said()
    assert facts(gpu) == certificate


@pytest.mark.soak
def test_a_guests_run_counts_as_homes_loss_until_the_bucket_has_it(gpu: Machine, store: Store) -> None:
    bucket = {"url": store.new_bucket(), "schedule": "live"}
    store.gate.down = True
    gpu.env |= store.env
    with running(HOME, env=store.env, allowed_external_storage=[bucket]) as home:
        gpu.join(word := token(home, "a-*"), "gpu")
        for _ in range(2):
            save = f"head -c 2000000 /dev/urandom >{gpu.outputs.parent}/a-1/weights"
            assert paste(gpu, word, "a-1", first=f"{save}; exit 3").wait() == 3, gpu.said()
        home.until(lambda: home.ask("home", "status")["survival"]["lost_bytes"] >= 2_000_000, "the run counts")
        assert "watch/a-1" in home.spore("home", "risk").stdout
        home.kill("home")
        store.gate.down = False
        home.start("home")
        home.until(lambda: not home.ask("home", "status")["survival"]["lost_artifacts"], "the bucket has the run")


@pytest.mark.main
def test_a_guest_gets_neither_ignored_files_nor_another_attempts_keys(
    home: LocalFleet, gpu: Machine, tmp_path: Path
) -> None:
    project = tmp_path / "my project"
    (project / "conf").mkdir(parents=True)
    for name in ("prod.env", "conf/a.key", "public.key", "tracked.key", "tokenizer.json"):
        (project / name).write_text(f"content of {name}")
    subprocess.run("git init -q; git add -f tracked.key", shell=True, cwd=project, check=True)
    home.spore("home", "watch", str(project), "--name", "code")
    home.until(lambda: home.ask("home", "watches")[0]["snapshot"], "there is a snapshot")
    (project / ".git/info/exclude").write_text("*.env\n")  # this alone starts no update
    (project / ".gitignore").write_text("*.key\n!public.key\n")
    snapshot = home.ask("home", "snapshot", name="code", timeout_seconds=2)["snapshot"]
    home.spore("home", "restore", "code", str(tmp_path / "whole"))
    assert (tmp_path / "whole/prod.env").read_text() == "content of prod.env"

    earlier = Machine(tmp_path / "earlier", {"WANDB_API_KEY": "made-up-key"})
    with earlier.join(token(home, "a-*"), "earlier"):
        assert earlier.run("a-1", ["sh", "-c", "echo $WANDB_API_KEY printed; exit 3"]) == 3, earlier.said()
    assert home.spore("home", "logs", "a-1").stdout.startswith("*** printed\n")

    word, copy = token(home, "a-*", "code"), gpu.disk / "code"
    gpu.join(word, "gpu")
    gpu.env["SPORE_SAME_RUN"] = "1"
    assert paste(gpu, word, "a-1", "--input", f"code={copy}").wait() == 0, gpu.said()
    assert "because git ignores them: conf, prod.env;" in gpu.said()
    assert {path.name for path in copy.iterdir()} == {".gitignore", "public.key", "tracked.key", "tokenizer.json"}
    assert gpu.spore("logs", "a-1") == 0
    assert gpu.spore("runs", "a-1", "--json") == 0
    assert "printed" not in gpu.said()

    source = Source(gpu.data, "code", snapshot)  # asks for a part as a modified guest would
    index = source.listing().index
    with pytest.raises(CommandError):
        list(source.blocks(index.parts[min(index.withheld)]))
