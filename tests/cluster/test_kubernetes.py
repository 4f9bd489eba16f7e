"""examples/clusters/*.yaml against the published schemas, and their Jobs under Kubernetes' real controllers.

The operators of JobSet and Kubeflow do not run here: `job_of` adds what they would.
"""

import copy
import re
import time
from collections.abc import Iterator
from typing import Any

import kubernetes_validate
import pytest
import yaml
from kubeflow_trainer_api import models
from prometheus_client.parser import text_string_to_metric_families

from support import kubernetes
from support.hosts import Hosts
from support.kubelet import INDEX, Kubelet, Pod
from support.training import RECIPES, Training

POLICY, BINDING = yaml.safe_load_all((RECIPES / "pod-policy.yaml").read_text())
(JOBSET,) = yaml.safe_load_all((RECIPES / "jobset.yaml").read_text())
RUNTIME, TRAINJOB = yaml.safe_load_all((RECIPES / "trainjob.yaml").read_text())
JOBS = {
    "jobset": JOBSET["spec"]["replicatedJobs"][0]["template"]["spec"],
    "trainjob": RUNTIME["spec"]["template"]["spec"]["replicatedJobs"][0]["template"]["spec"],
}
FIRST = "train-node-0-0.train"
JOB = f"{kubernetes.JOBS}/train"
FAILURES = "batch.kubernetes.io/job-index-failure-count"

pytestmark = pytest.mark.slow("Kubernetes takes 10 s to replace a pod")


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


def test_the_policy_fits_the_schema_of_the_first_release_in_which_it_is_stable() -> None:
    for document in (POLICY, BINDING):
        kubernetes_validate.validate(document, "1.36", strict=True)


def job_of(kind: str, training: Training, ranks: int = 1) -> dict[str, Any]:
    """The spec of a recipe's Job, with the test's script and folder, and that many ranks in each pod."""
    job = copy.deepcopy(JOBS[kind])
    job["template"]["metadata"]["labels"]["jobset.sigs.k8s.io/jobset-name"] = "run"
    (container,) = job["template"]["spec"]["containers"]
    if kind == "trainjob":
        trainer = TRAINJOB["spec"]["trainer"]
        nodes = trainer["numNodes"]
        job |= {"completionMode": "Indexed", "completions": nodes, "parallelism": nodes}
        container |= {"args": trainer["args"], "resources": trainer["resourcesPerNode"]}
        sizes = {"NNODES": nodes, "NPROC_PER_NODE": ranks, "MASTER_ADDR": FIRST, "MASTER_PORT": 29500}
        container["env"] += [{"name": f"PET_{name}", "value": str(value)} for name, value in sizes.items()]
        index = {"fieldRef": {"fieldPath": f"metadata.annotations['{INDEX}']"}}
        container["env"].append({"name": "PET_NODE_RANK", "valueFrom": index})
    container["command"] = [word.replace("/shared", str(training.folder)) for word in container["command"]]
    options = [word.replace("--nproc-per-node=8", f"--nproc-per-node={ranks}") for word in container["args"][:-1]]
    container["args"] = options + training.program
    container["readinessProbe"]["initialDelaySeconds"] = 15  # these pods have short lives
    return job


class Cluster:
    """Four nodes, the shared claim and the recipes' policy."""

    def __init__(self, api: kubernetes.Api, hosts: Hosts, training: Training) -> None:
        self.api = api
        self.hosts = hosts
        self.kubelet = Kubelet(api, hosts, training.folder)
        self._training = training
        training.while_waiting = self.kubelet.sync
        for kind, document in (("mutatingadmissionpolicies", POLICY), ("mutatingadmissionpolicybindings", BINDING)):
            api.create(f"/apis/{kubernetes.ADMISSION}/{kind}", document["metadata"]["name"], spec=document["spec"])
        access = {"accessModes": ["ReadWriteMany"]}
        size = {"storage": "1Gi"}
        volume = access | {"capacity": size, "hostPath": {"path": str(training.folder)}}
        api.create("/api/v1/persistentvolumes", "shared", spec=volume)
        api.create(
            f"{kubernetes.CORE}/persistentvolumeclaims", "shared", spec=access | {"resources": {"requests": size}}
        )
        for number in range(4):
            self.kubelet.add_node(f"node{number}")

    def submit(self, job: dict[str, Any]) -> list[Pod]:
        """Create the Job, and return its first pods by index."""
        self.api.create(kubernetes.JOBS, "train", spec=job)
        self._training.wait(lambda: len(self.kubelet.pods) >= job["parallelism"], "the first pods")
        return sorted(self.kubelet.pods.values(), key=lambda pod: pod.index)

    def evict(self, pod: Pod) -> None:
        self.api.create(f"{kubernetes.PODS}/{pod.name}/eviction", pod.name, apiVersion="policy/v1", kind="Eviction")

    def codes(self, *pods: Pod) -> list[int | None]:
        self._training.wait(lambda: all(pod.code is not None for pod in pods), "the end of the pods")
        return [pod.code for pod in pods]

    def replacement(self, lost: Pod) -> Pod:
        def found() -> list[Pod]:
            return [pod for pod in self.kubelet.running() if pod.index == lost.index and pod is not lost]

        return self._training.wait(found, f"a replacement for {lost.name}")[0]

    def result(self) -> set[str]:
        """Wait for the Job's final condition."""

        def final() -> set[str]:
            conditions = self.api("GET", JOB)["status"].get("conditions", [])
            return {condition["type"] for condition in conditions} & {"Complete", "Failed"}

        return self._training.wait(final, "the end of the Job")

    def finish(self) -> None:
        self._training.hurry()
        assert self.result() == {"Complete"}, self._training.log()
        self._training.check_bits()
        assert "Traceback" not in self._training.output(), self._training.log()


@pytest.fixture
def cluster(training: Training, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    folder = tmp_path_factory.mktemp("servers")
    with Hosts(16, names="none") as hosts, hosts.attached(), kubernetes.control_plane(folder) as api:
        yield Cluster(api, hosts, training)


def metrics(pod: Pod) -> dict[str, float]:
    families = text_string_to_metric_families(pod.get("/metrics"))
    return {sample.name: sample.value for family in families for sample in family.samples}


def test_a_trainjob_completes_after_a_dead_node_and_eight_evictions(cluster: Cluster, training: Training) -> None:
    training.program += ["--stages", "2", "--replicas", "3"]
    pods = cluster.submit(job_of("trainjob", training, ranks=2))
    training.goes_on()
    for turn in range(9):
        lost = pods[turn % len(pods)]
        training.wait(lambda lost=lost: lost.is_ready, "a ready pod")
        recoveries = len(training.events("recovery"))
        step = training.step()
        lost_at = time.monotonic()
        if turn == 0:
            cluster.kubelet.power_off(lost.node)
        else:
            cluster.evict(lost)
            assert cluster.codes(lost) == [75], training.log()
            assert training.saved() >= step
        new = pods[lost.index] = cluster.replacement(lost)
        waited_s = new.started_at - (lost.ended_at or lost_at)
        print(f"loss {turn}: pod {lost.index} was replaced {waited_s:.0f} s after its end")
        assert new.metadata["annotations"][FAILURES] == "1", "the back-off doubles with this count"
        training.goes_on(recoveries + 1)
    cluster.finish()
    assert len(cluster.kubelet.pods) == len(pods) + 9, "only lost pods are replaced"


def test_a_jobset_outlives_two_leaders_and_completes_without_a_node_for_its_spare(
    cluster: Cluster, training: Training
) -> None:
    cluster.submit(job_of("jobset", training))
    for turn in range(2):
        training.wait(lambda turn=turn: training.output().count("ready to take ranks") > turn, "a spare")
        training.goes_on()
        pods = cluster.kubelet.running()
        (leader,) = (pod for pod in pods if metrics(pod)["holdfast_leader"])
        found = metrics(leader)
        assert (found["holdfast_hosts"], found["holdfast_spare_hosts"], found["holdfast_exact"]) == (4, 1, 1)
        assert found["holdfast_step"] > 0
        if turn == 0:
            leader.main.kill()
            assert cluster.codes(leader) == [137]
        else:
            cluster.kubelet.power_off(leader.node)
        assert all(pod.get() for pod in pods if pod is not leader), "alive during the recovery"
        training.goes_on(recoveries=turn + 1)
    cluster.finish()


def test_a_trainjob_that_is_suspended_resumes_at_new_addresses(cluster: Cluster, training: Training) -> None:
    cluster.kubelet.as_init = True
    pods = cluster.submit(job_of("trainjob", training))
    training.goes_on()
    cluster.api("PATCH", JOB, {"spec": {"suspend": True}})
    assert cluster.codes(*pods) == [75] * 3, training.log()
    assert training.saved() >= training.step()
    cluster.kubelet.as_init = False
    cluster.api("PATCH", JOB, {"spec": {"suspend": False}})
    cluster.finish()


def test_a_job_continues_when_all_pods_but_the_spare_are_evicted_at_once(cluster: Cluster, training: Training) -> None:
    pods = cluster.submit(job_of("jobset", training))
    training.wait(lambda: "ready to take ranks" in training.output(), "the spare")
    training.goes_on()
    working = [pod for pod in pods if "ready to take ranks" not in pod.out.read_text()]
    for pod in working:
        cluster.evict(pod)
    assert cluster.codes(*working) == [75] * 3, training.log()
    cluster.finish()


def test_with_pet_variables_alone_pods_wait_for_a_name_and_one_is_replaced(
    cluster: Cluster, training: Training
) -> None:
    job = job_of("trainjob", training)
    (container,) = job["template"]["spec"]["containers"]
    container["command"] = [
        word for word in container["command"] if not word.startswith(("--rdzv-file", "--local-addr"))
    ]
    container["env"].append({"name": "HOLDFAST_TOKEN", "value": "from a Secret"})
    pods = cluster.submit(job)
    training.wait(lambda: training.output().count("to resolve") == 3, "pods that wait")
    assert pods[1].get(), "alive before the rendezvous"
    for host in cluster.hosts:
        host.run(["sh", "-c", f"echo {pods[0].host.address} {FIRST} >> /etc/hosts"])
    training.goes_on()
    pods[1].host.power_off()
    training.goes_on(recoveries=1)
    cluster.finish()


def test_pid_1_handles_sigterm_while_it_is_still_importing(cluster: Cluster, training: Training) -> None:
    cluster.kubelet.as_init = True
    (pod,) = cluster.submit(job_of("jobset", training) | {"parallelism": 1})
    training.wait(pod.main.children, "the fork server, which starts before torch is imported")
    pod.main.terminate()
    assert cluster.codes(pod) == [75], training.log()


def test_wrong_arguments_fail_the_job(cluster: Cluster, training: Training) -> None:
    training.program.insert(0, "--redundancy=rs:6+2")
    pods = cluster.submit(job_of("jobset", training) | {"backoffLimitPerIndex": 1})  # the recipe's takes ten minutes
    assert cluster.codes(*pods) == [2] * 4
    assert cluster.result() == {"Failed"}
