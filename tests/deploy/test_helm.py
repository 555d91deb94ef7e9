"""The Helm chart: its validation, and its containers' commands as processes, started and stopped as a kubelet would."""

import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.support.clusters.netns import Machines, machines
from tests.support.clusters.recipes import installed, only_child, validator
from tests.support.components.command_line import until
from tests.support.paths import ROOT

pytestmark = pytest.mark.system

CHART = ROOT / "deploy/helm/spore"
OLDEST = "1.29"
RUN = {"image": "trainer", "tokenSecret": "run7-token", "resources": {"limits": {"memory": "1Gi"}}}
VALUES: dict[str, Any] = {
    "image": "spore",
    "holders": {"count": 2},
    "sidecar": {"env": {"SPORE_FLUSH_SECONDS": "20"}},
    "runs": {"run7": RUN | {"command": ["python", "train.py", "7", "/outputs"]}},
}
ACCESS = {
    "serviceAccountName": "trainers",
    "envFrom": [{"secretRef": {"name": "bucket-keys"}}],
    "volumes": [{"name": "corpus", "persistentVolumeClaim": {"claimName": "corpus"}}],
    "volumeMounts": [{"name": "corpus", "mountPath": "/corpus", "readOnly": True}],
}
WITH_ACCESS = VALUES | {
    "holders": ACCESS,
    "sidecar": {"envFrom": ACCESS["envFrom"]},
    "runs": {"run7": VALUES["runs"]["run7"] | ACCESS},
}
HOLDERS = ("spore-0", "spore-1")
Spec = dict[str, Any]


def helm(*words: str, values: Spec = VALUES) -> subprocess.CompletedProcess[str]:
    command = [validator("bin/helm"), *words, CHART, "--kube-version", OLDEST, "--values", "-"]
    return subprocess.run(command, input=yaml.safe_dump(values), capture_output=True, text=True, check=False)


@pytest.fixture(scope="module")
def manifests() -> str:
    done = helm("template", "spore")
    assert done.returncode == 0, done.stderr
    return done.stdout


def pod_of(manifests: str, kind: str) -> Spec:
    (found,) = [each for each in yaml.safe_load_all(manifests) if each["kind"] == kind]
    return dict(found["spec"]["template"]["spec"])


def warned_of(text: str) -> list[str]:
    return re.findall(r"^# WARNING: (\S+)", text, re.MULTILINE)


def test_the_chart_matches_the_kubernetes_schemas(manifests: str, tmp_path: Path) -> None:
    def check(text: str, version: str) -> subprocess.CompletedProcess[str]:
        (tmp_path / "all.yaml").write_text(text)
        command = [sys.executable, "-m", "kubernetes_validate", "--strict", "-k", version, tmp_path / "all.yaml"]
        env = os.environ | {"PYTHONPATH": str(validator("schemas"))}
        return subprocess.run(command, env=env, capture_output=True, text=True, check=False)

    assert helm("lint", "--strict").returncode == 0
    for version in (OLDEST, "1.37"):
        assert check(manifests, version).stdout.count("passed for resource") == 4
    assert check(helm("template", "spore", values=WITH_ACCESS).stdout, OLDEST).stdout.count("passed for resource") == 4
    assert "ERROR" in check(manifests.replace("runAsNonRoot", "runAsNonroot"), OLDEST).stdout
    assert "set `image`" in helm("template", "spore", values={}).stderr


@pytest.mark.main
def test_every_container_is_unprivileged_and_limited(manifests: str) -> None:
    for pod in (pod_of(manifests, "StatefulSet"), pod_of(manifests, "Job")):
        assert pod["securityContext"]["runAsNonRoot"]
        for container in (*pod.get("initContainers", ()), *pod["containers"]):
            assert container["securityContext"]["capabilities"] == {"drop": ["ALL"]}
            assert container["resources"]["limits"]["memory"]
    assert "SPORE_TOKEN" not in str(pod_of(manifests, "Job")["containers"])


@pytest.mark.main
def test_an_upgrade_never_changes_the_pod_of_an_existing_job() -> None:
    def job(**changes: Any) -> tuple[str, Spec]:
        rendered = yaml.safe_load_all(helm("template", "spore", values=VALUES | changes).stdout)
        (found,) = [each for each in rendered if each["kind"] == "Job"]
        return found["metadata"]["name"], found["spec"]["template"]

    retrained = {"run7": VALUES["runs"]["run7"] | {"image": "trainer:2"}}
    assert len({job()[0], job(image="spore:2")[0], job(runs=retrained)[0]}) == 3
    assert job(image="spore:2", sidecar=VALUES["sidecar"] | {"image": "spore"}) == job()


@pytest.mark.main
def test_a_pod_waits_until_its_files_are_safe(manifests: str) -> None:
    (trainer,) = pod_of(manifests, "Job")["containers"]
    assert {"name": "SPORE_SAFE_WAIT", "value": "24h"} in trainer["env"]


@pytest.mark.main
def test_a_value_reaches_the_trainer_as_it_was_written() -> None:
    def render(*options: str, **run: Any) -> subprocess.CompletedProcess[str]:
        return helm("template", "spore", *options, values=VALUES | {"runs": {"run7": RUN | run}})

    done = render("--set", "runs.run7.env.SEED=20261231", command=["train", "1000000", "0.5", "1.0", "true"])
    (trainer,) = pod_of(done.stdout, "Job")["containers"]
    assert trainer["args"] == ["train", "1000000", "0.5", "1.0", "true"]
    assert {"name": "SEED", "value": "20261231"} in trainer["env"]


@pytest.mark.main
def test_the_pods_take_a_service_account_secrets_and_volumes() -> None:
    rendered = helm("template", "spore", values=WITH_ACCESS).stdout
    for pod in (pod_of(rendered, "StatefulSet"), pod_of(rendered, "Job")):
        (container,) = pod["containers"]
        assert pod["serviceAccountName"] == "trainers"
        assert pod["volumes"][-1:] == ACCESS["volumes"]
        assert container["envFrom"] == ACCESS["envFrom"]
        assert container["volumeMounts"][-1:] == ACCESS["volumeMounts"]
    assert pod_of(rendered, "Job")["initContainers"][0]["envFrom"] == ACCESS["envFrom"]


@pytest.mark.parametrize(("path", "is_refused"), [("/outputs/", True), ("/outputs/big", True), ("/outputs2", False)])
def test_no_volume_hides_the_saves_from_the_agent(path: str, is_refused: bool) -> None:
    run = VALUES["runs"]["run7"] | {"volumeMounts": [{"name": "corpus", "mountPath": path}]}
    done = helm("template", "spore", values=VALUES | {"runs": {"run7": run}})
    assert ("would not see the saves" in done.stderr) == is_refused


@pytest.mark.parametrize(
    ("path", "values"),
    [
        ("holders[cluster]", {"holders": {"cluster": 8}}),
        ("holders.env[A]", {"holders": {"env": {"A": 2.0}}}),
        ("sidecar.env[A]", {"sidecar": {"env": {"A": 2.0}}}),
        ("runs.run7.env[A]", {"runs": {"run7": RUN | {"command": "train", "env": {"A": 2.0}}}}),
    ],
)
def test_a_setting_must_be_a_string(path: str, values: Spec) -> None:
    assert f"{path} is not a string" in helm("template", "spore", values=VALUES | values).stderr


@pytest.mark.main
def test_each_run_gets_a_valid_job_name_and_label() -> None:
    names = ["lr_1", "lr-1", "LR_1", "sweep/lr=0._1_", "x" * 70]
    done = helm("template", "spore", values=VALUES | {"runs": dict.fromkeys(names, VALUES["runs"]["run7"])})
    jobs = [each["metadata"] for each in yaml.safe_load_all(done.stdout) if each["kind"] == "Job"]
    assert len({job["name"] for job in jobs}) == len(names)
    for job in jobs:
        assert re.fullmatch(r"[a-z0-9][a-z0-9-]{0,61}[a-z0-9]", job["name"])
        assert re.fullmatch(r"[^\W_][\w.-]{0,61}[^\W_]", job["labels"]["app.kubernetes.io/part-of"])


@pytest.mark.main
def test_the_trainer_has_a_user_name(manifests: str) -> None:
    (trainer,) = pod_of(manifests, "Job")["containers"]
    assert {"name": "USER", "value": "spore"} in trainer["env"]


class Kubelet:
    """Runs each container as PID 1 of its own namespace and as the pod's user. Volumes become directories."""

    def __init__(self, folder: Path, network: Machines) -> None:
        self.folder, self.network, self.running = folder, network, list[subprocess.Popen[bytes]]()
        self.env = installed(folder)
        (folder / "secret").mkdir()
        (folder / "reports").chmod(0o777)
        (folder / "hosts").write_text("".join(f"{network.address(n)} {n}.spore.default.svc\n" for n in HOLDERS))

    def start(self, name: str, pod: Spec, container: Spec, token: str = "") -> subprocess.Popen[bytes]:
        paths = {"/opt/spore": ROOT / "deploy/spot"}
        for mount in container["volumeMounts"]:
            paths[mount["mountPath"]] = path = self.folder / (
                "secret" if mount["name"] == "token" else name + mount["name"]
            )
            path.mkdir(exist_ok=True)
            os.chown(path, 0, pod["securityContext"]["fsGroup"])
            path.chmod(0o2775)

        def mapped(text: str) -> str:
            text = text.replace("$(SPORE_NODE)", name)
            return next((f"{to}{text[len(at) :]}" for at, to in paths.items() if f"{text}/".startswith(f"{at}/")), text)

        given = {"SPORE_NODE": name, "SPORE_TOKEN": token}
        env = {
            each["name"]: mapped(each["value"]) if "value" in each else given[each["name"]] for each in container["env"]
        }
        command = self._container(name, pod["securityContext"]["runAsUser"])
        command += map(mapped, (*container["command"], *container.get("args", ())))
        self.running.append(subprocess.Popen(command, env=self.env | env, cwd=self.folder))
        if probe := container.get("startupProbe"):
            self.wait_for(probe, env["SPORE_DIR"])
        return self.running[-1]

    def _container(self, name: str, user: int) -> list[str]:
        reading = "+dac_read_search"  # the checkout and its Python may be in root's home directory
        return [
            *self.network.inside(name if name in HOLDERS else "gpu"),
            *("unshare", "--pid", "--fork", "--kill-child", "--mount-proc"),
            *("sh", "-c", 'mount --bind hosts /etc/hosts && exec "$@"', "sh", "setpriv", "--pdeathsig=keep"),
            *(f"--reuid={user}", f"--regid={user}", "--clear-groups"),
            *(f"--inh-caps={reading}", f"--ambient-caps={reading}"),
        ]

    def wait_for(self, probe: Spec, directory: str | Path) -> None:
        until(Path(directory, "agent.sock").exists)
        until(lambda: subprocess.call(probe["exec"]["command"], env=self.env | {"SPORE_DIR": str(directory)}) == 0)

    def spore(self, *words: str) -> str:
        """Run a command for the first holder, as `kubectl exec` would."""
        env = self.env | {"SPORE_DIR": str(self.folder / "spore-0data/node")}
        command = [*self._container(HOLDERS[0], 1000), "spore", *words]
        return subprocess.check_output(command, env=env, cwd=self.folder, text=True, timeout=60)

    def stop(self, process: subprocess.Popen[bytes]) -> int:
        os.kill(only_child(process.pid), signal.SIGTERM)
        return process.wait(90)


@pytest.fixture
def kubelet() -> Iterator[Kubelet]:
    folder = Path(tempfile.mkdtemp(prefix="spore-pods-"))
    folder.chmod(0o755)
    with machines(*HOLDERS, "gpu") as network:
        made = Kubelet(folder, network)
        try:
            yield made
        finally:
            for process in made.running:
                process.kill()
                process.wait()
            shutil.rmtree(folder, ignore_errors=True)


@pytest.mark.slow
@pytest.mark.root
def test_the_holders_form_a_cluster_and_a_deleted_pod_continues_in_the_next(manifests: str, kubelet: Kubelet) -> None:
    holder, job = pod_of(manifests, "StatefulSet"), pod_of(manifests, "Job")
    (container,), (sidecar,), (trainer,) = holder["containers"], job["initContainers"], job["containers"]
    for name in HOLDERS:
        kubelet.start(name, holder, container)
    kubelet.wait_for(container["readinessProbe"], kubelet.folder / "spore-0data/node")
    kubelet.spore("config", "set", "max_disk_usage_percent", "99")  # whatever the state of this machine's disk
    kubelet.spore("config", "set", "min_free_disk_percent", "1")
    (kubelet.folder / "secret/token").write_text(kubelet.spore("token", "--uses", "2"))
    kubelet.wait_for(container["readinessProbe"], kubelet.folder / "spore-1data/node")
    (guest,) = re.findall(r"(token --guest .*) \|", (CHART / "templates/NOTES.txt").read_text())
    kubelet.spore("config", "set", "hosts.spore-1.issuer", "true")
    kubelet.spore("issuer", "spore-1")
    token = kubelet.spore(*shlex.split(guest))
    # A sidecar waits for most of its grace period. A short one leaves too little time for the checks of exit code 0.
    hurried = sidecar | {"env": [*sidecar["env"], {"name": "SPORE_FLUSH_SECONDS", "value": "2"}]}
    for step, (each, codes) in enumerate(((hurried, (0, 1)), (sidecar, (0,)))):
        agent = kubelet.start(f"run7-{step}", job, each, token)
        training = kubelet.start(f"run7-{step}", job, trainer)
        until((kubelet.folder / f"reports/run-from-{step}").exists)
        assert kubelet.stop(training) == 75
        assert kubelet.stop(agent) in codes
    assert "spore-1.spore.default.svc:7946" in kubelet.spore("peers", "--json")


@pytest.mark.main
@pytest.mark.parametrize(
    "word", ["2.0", "no", "On", "010", "0x10", "1.10", "1e3", "1_000", "~", "{a: b}", "2x", "'2.0'"]
)
def test_a_word_is_passed_as_typed_or_refused(tmp_path: Path, word: str) -> None:
    typed = tmp_path / "values.yaml"
    typed.write_text(f"runs:\n  run7:\n    command: [train, {word}]\n    env: {{A: {word}}}\n")
    done = helm("template", "spore", "--values", str(typed), values={"image": "spore", "runs": {"run7": RUN}})
    if word in ("2x", "'2.0'"):
        assert pod_of(done.stdout, "Job")["containers"][0]["args"] == ["train", word.strip("'")]
    else:
        assert "runs.run7.command[1] is not a string" in done.stderr


@pytest.mark.main
def test_a_changed_key_is_a_warning(tmp_path: Path) -> None:
    typed = tmp_path / "values.yaml"
    typed.write_text(f"holders: {{env: {{N: x}}}}\nruns:\n  1.10: {RUN | {'command': 'train'}}\n")
    done = helm("template", "spore", "--values", str(typed), values={"image": "spore"})
    assert warned_of(done.stdout) == ["holders.env", "runs"]
