"""examples/clusters/*.yaml against the published schemas, and their containers run as a kubelet would run them.

No Kubernetes runs here. A pod is an emulated host with a PID namespace, in which the manifest's command is PID 1.
"""

from __future__ import annotations

import contextlib
import os
import re
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import kubernetes_validate
import psutil
import pytest
import yaml
from kubeflow_trainer_api import models
from prometheus_client.parser import text_string_to_metric_families

from support.hosts import Hosts
from support.training import DEADLINE_S, RECIPES, Training

(JOBSET,) = yaml.safe_load_all((RECIPES / "jobset.yaml").read_text())
RUNTIME, TRAINJOB = yaml.safe_load_all((RECIPES / "trainjob.yaml").read_text())
JOBS = {
    "jobset": JOBSET["spec"]["replicatedJobs"][0]["template"]["spec"],
    "trainjob": RUNTIME["spec"]["template"]["spec"]["replicatedJobs"][0]["template"]["spec"],
}
FIRST = "train-node-0-0.train"
GET = """import http.client, sys
line = http.client.HTTPConnection(sys.argv[1]); line.request("GET", sys.argv[2]); answer = line.getresponse()
assert answer.status == 200; print(answer.read().decode())"""

pytestmark = pytest.mark.slow("agents start as fresh processes")


def leaves(tree: Any, path: str = "") -> set[str]:
    if not tree or not isinstance(tree, (dict, list)):
        return {f"{path}={tree!r}"}
    items = tree.items() if isinstance(tree, dict) else enumerate(tree)
    return {leaf for key, value in items for leaf in leaves(value, f"{path}.{key}")}


@pytest.mark.parametrize(
    ("model", "document"),
    [
        (models.JobsetV1alpha2JobSetSpec, JOBSET["spec"]),
        (models.TrainerV1alpha1TrainingRuntime, RUNTIME),
        (models.TrainerV1alpha1TrainJob, TRAINJOB),
    ],
)
def test_the_schema_knows_every_field_of_the_manifest(model: Any, document: dict[str, Any]) -> None:
    assert leaves(document) <= leaves(model.from_dict(document).to_dict())  # it adds defaults, and drops the unknown


@pytest.mark.parametrize("kind", JOBS)
def test_the_job_inside_fits_the_schema_of_kubernetes_and_its_grace_covers_ours(kind: str) -> None:
    job = {"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "train"}, "spec": JOBS[kind]}
    kubernetes_validate.validate(job, "1.35", strict=True)
    pod = JOBS[kind]["template"]["spec"]
    (grace,) = re.findall(r"--checkpoint-grace=(\d+)", " ".join(pod["containers"][0]["command"]))
    assert int(grace) + 5 <= pod["terminationGracePeriodSeconds"]


class Pod:
    """Pod number `index` of a manifest's Job, at the address of host `on`."""

    def __init__(self, hosts: Hosts, training: Training, kind: str, index: int, on: int, *, bare: bool = False) -> None:
        """`bare`: with a Secret, and without --rdzv-file and --local-addr, as under Kubeflow's own runtime."""
        self.host, self.index, self._job = hosts[on], index, JOBS[kind]
        self._spec = self._job["template"]["spec"]
        (self._container,) = self._spec["containers"]
        fields = {
            "metadata.labels['jobset.sigs.k8s.io/jobset-name']": "run",
            "metadata.labels['batch.kubernetes.io/controller-uid']": "5f0c",
            "metadata.labels['topology.kubernetes.io/zone']": f"zone-{on}",
            "status.podIP": self.host.address,
        }
        env = {one["name"]: fields[one["valueFrom"]["fieldRef"]["fieldPath"]] for one in self._container["env"]}
        env |= {"KUBERNETES_SERVICE_HOST": "10.0.0.1", "PATH": f"{training.folder}/bin:{os.environ['PATH']}"}
        env |= {"HOLDFAST_TOKEN": "from a Secret"} if bare else {}
        trainer = TRAINJOB["spec"]["trainer"]
        if kind == "trainjob":
            env |= {"PET_NNODES": str(trainer["numNodes"]), "PET_NPROC_PER_NODE": "1"}
            env |= {"PET_NODE_RANK": str(index), "PET_MASTER_ADDR": FIRST, "PET_MASTER_PORT": "29500"}
        *words, _ = self._container["command"] + self._container.get("args", trainer["args"])
        command = [
            re.sub(r"\$\((\w+)\)", lambda name: env[name[1]], word.replace("/shared", str(training.folder)))
            for word in words
            if not (bare and word.startswith(("--rdzv-file", "--local-addr")))
        ]
        command = [word.replace("--nproc-per-node=8", "--nproc-per-node=1") for word in command]  # there are no GPUs
        named = ["sh", "-c", f'echo train-node-0-{index} > /proc/sys/kernel/hostname; exec "$@"', "sh"]
        out = training.folder / f"pod{index}-on{on}.out"
        inside = ["unshare", "--pid", "--fork", "--mount-proc", *named, *command, *training.program]
        self.process = self.host.popen(inside, env=env, stdout=out, stderr=out)
        (self.init,) = training.wait(self._inits, "PID 1")

    def _inits(self) -> list[psutil.Process]:
        """Not every child qualifies: before the process becomes `unshare`, other children set up its host."""
        found = []
        for child in psutil.Process(self.process.pid).children():
            with contextlib.suppress(OSError):
                status = Path(f"/proc/{child.pid}/status").read_text()
                found += [child] if re.search(r"^NSpid:.*\t1$", status, re.MULTILINE) else []
        return found

    def end(self) -> tuple[int, str]:
        """Wait at most the grace period, and return the exit code and the failure policy's action for it."""
        code = self.process.wait(self._spec["terminationGracePeriodSeconds"])
        rules = self._job["podFailurePolicy"]["rules"]
        return code, next((r["action"] for r in rules if code in r.get("onExitCodes", {}).get("values", ())), "Count")

    def get(self, path: str = "") -> str:
        """Request a path, by default that of the liveness probe."""
        probe = self._container["livenessProbe"]["httpGet"]
        (port,) = (one["containerPort"] for one in self._container["ports"] if one["name"] == probe["port"])
        return self.host.run(self.host.python(GET, f"{self.host.address}:{port}", path or probe["path"]))

    def metrics(self) -> dict[str, float]:
        families = text_string_to_metric_families(self.get("/metrics"))
        return {sample.name: sample.value for family in families for sample in family.samples}


@pytest.fixture
def hosts() -> Iterator[Hosts]:
    with Hosts(6, names="none") as made:
        yield made


def finish(pods: list[Pod], training: Training) -> None:
    training.hurry()
    assert [pod.process.wait(DEADLINE_S) for pod in pods] == [0] * len(pods), training.log()
    training.check_bits()
    assert "Traceback" not in training.output(), training.log()


def test_a_jobset_outlives_a_deleted_pod_and_a_killed_one_both_in_charge(hosts: Hosts, training: Training) -> None:
    pods = [Pod(hosts, training, "jobset", index, index) for index in range(JOBS["jobset"]["parallelism"])]
    for turn, number in enumerate((signal.SIGTERM, signal.SIGKILL)):
        training.wait(lambda turn=turn: training.output().count("ready to take ranks") > turn, "a spare")
        training.goes_on()
        (first,) = (pod for pod in pods if pod.metrics()["holdfast_leader"])
        found = first.metrics()
        assert (found["holdfast_hosts"], found["holdfast_spare_hosts"], found["holdfast_exact"]) == (4, 1, 1)
        assert found["holdfast_step"] > 0
        step = training.step()
        first.init.send_signal(number)
        if number is signal.SIGTERM:
            assert first.end() == (75, "Ignore"), training.log()
            assert training.saved() >= step
        first.process.wait(DEADLINE_S)
        first.host.power_off()  # its address disappears too
        assert all(pod.get() for pod in pods if pod is not first), "alive during the recovery"
        pods[first.index] = Pod(hosts, training, "jobset", first.index, 4 + turn)
        training.goes_on(recoveries=turn + 1)
    training.wait(lambda: training.output().count("ready to take ranks") == 3, "the last spare")
    finish(pods, training)


def test_a_trainjob_that_is_suspended_resumes_at_new_addresses(hosts: Hosts, training: Training) -> None:
    pods = [Pod(hosts, training, "trainjob", index, index) for index in range(3)]
    training.goes_on()
    for pod in pods:
        pod.init.terminate()
    assert [pod.end() for pod in pods] == [(75, "Ignore")] * 3, training.log()
    assert training.saved() >= training.step()
    for pod in pods:
        pod.host.power_off()
    finish([Pod(hosts, training, "trainjob", index, 3 + index) for index in range(3)], training)


def test_a_job_whose_pods_are_all_replaced_at_once_continues_in_those_that_started_early(
    hosts: Hosts, training: Training
) -> None:
    old = [Pod(hosts, training, "trainjob", index, index) for index in range(3)]
    training.goes_on()
    early = Pod(hosts, training, "trainjob", 0, 3)
    training.wait(lambda: "ready to take ranks" in training.output(), "the first replacement")
    for pod in old:
        pod.init.terminate()
    for pod in old:
        assert pod.end() == (75, "Ignore"), training.log()
        pod.host.power_off()
    pods = [early, *(Pod(hosts, training, "trainjob", index, 3 + index) for index in (1, 2))]
    step = training.step()
    training.wait(lambda: training.step() > step + 1 or early.process.poll() is not None, "steps, or a new round")
    if early.process.poll() is not None:
        assert early.end() == (75, "Ignore"), training.log()
        pods[0] = Pod(hosts, training, "trainjob", 0, 3)
    finish(pods, training)


def test_with_pet_variables_alone_pods_wait_for_a_name_and_one_is_replaced(hosts: Hosts, training: Training) -> None:
    pods = [Pod(hosts, training, "trainjob", index, index, bare=True) for index in range(3)]
    training.wait(lambda: training.output().count("to resolve") == 3, "pods that wait")
    assert pods[1].get(), "alive before the rendezvous"
    for host in hosts:
        host.run(["sh", "-c", f"echo {hosts[0].address} {FIRST} >> /etc/hosts"])
    training.goes_on()
    hosts[1].power_off()
    pods[1] = Pod(hosts, training, "trainjob", 1, 3, bare=True)
    training.goes_on(recoveries=1)
    finish(pods, training)


def test_pid_1_handles_sigterm_while_it_is_still_importing(hosts: Hosts, training: Training) -> None:
    pod = Pod(hosts, training, "jobset", 0, 0)
    training.wait(pod.init.children, "the zygote, which starts before torch is imported")
    pod.init.terminate()
    assert pod.end() == (75, "Ignore"), training.log()


def test_wrong_arguments_fail_the_job(hosts: Hosts, training: Training) -> None:
    training.program.insert(0, "--redundancy=rs:6+2")
    assert Pod(hosts, training, "jobset", 0, 0).end() == (2, "FailJob")
