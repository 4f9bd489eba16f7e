"""A scripted kubelet for all nodes. It runs each scheduled pod on an emulated host (hosts.py) with a new address.

It sends heartbeats, expands variables, probes readiness, keeps the grace period and reports exits. Kubernetes decides
which pods exist and where. Images, volumes and resource limits are ignored.
"""

import contextlib
import http.client
import re
import signal
import sys
import time
from pathlib import Path
from typing import Any, Final

import psutil

from support.hosts import Host, Hosts
from support.kubernetes import NODES, PODS, Api
from support.waiting import wait_for

INDEX: Final = "batch.kubernetes.io/job-completion-index"
CAPACITY: Final = {"cpu": "64", "memory": "1Ti", "nvidia.com/gpu": "8", "pods": "10"}
HEARTBEAT_S: Final = 3.0


def _now() -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())


class Pod:
    """A pod's only container. It is a fork of a warm image, or with `as_init` a fresh process with PID 1."""

    def __init__(self, created: dict[str, Any], host: Host, folder: Path, *, as_init: bool) -> None:
        self.metadata = created["metadata"]
        self.name = self.metadata["name"]
        self.index = int(self.metadata["labels"][INDEX])
        self.node = created["spec"]["nodeName"]
        self.host = host
        self.started_at = time.monotonic()
        self.stopped_at: float | None = None
        self.ended_at: float | None = None
        self.is_ready = False
        self.code: int | None = None
        (self._container,) = created["spec"]["containers"]
        env = {variable["name"]: self._value(variable) for variable in self._container["env"]}
        program, *words = self._container["command"] + self._container["args"]
        assert program == "holdfast"
        command = ["unshare", "--pid", "--fork", "--mount-proc", "env"] if as_init else []
        command += [str(folder / "bin" / program)] if as_init else [sys.executable, "-m", "holdfast.launcher.cli"]
        command += [re.sub(r"\$\((\w+)\)", lambda name: env[name[1]], word) for word in words]
        self.out = folder / f"{host.index:02}-{self.name}.out"
        env["KUBERNETES_SERVICE_HOST"] = "10.98.0.1"
        self._process = host.popen(command, env=env, stdout=self.out, stderr=self.out)
        self.main = wait_for(self._init, 60.0, "PID 1") if as_init else psutil.Process(self._process.pid)

    def _value(self, variable: dict[str, Any]) -> str:
        if "value" in variable:
            return variable["value"]
        path = variable["valueFrom"]["fieldRef"]["fieldPath"]
        if path == "status.podIP":
            return self.host.address
        kind, key = re.fullmatch(r"metadata\.(\w+)\['(.+)'\]", path).groups()
        return self.metadata[kind].get(key, "")

    def _init(self) -> psutil.Process | None:
        """Not every child qualifies: before the process becomes `unshare`, other children set up its host."""
        for child in psutil.Process(self._process.pid).children():
            with contextlib.suppress(OSError):
                if re.search(r"(?m)^NSpid:.*\t1$", Path(f"/proc/{child.pid}/status").read_text()):
                    return child
        return None

    def get(self, path: str = "", probe: str = "livenessProbe") -> str:
        """Request a path, by default that of the probe. Returns an empty string on failure."""
        request = self._container[probe]["httpGet"]
        (port,) = (port["containerPort"] for port in self._container["ports"] if port["name"] == request["port"])
        line = http.client.HTTPConnection(self.host.address, port, timeout=self._container[probe]["timeoutSeconds"])
        with contextlib.suppress(OSError), contextlib.closing(line):
            line.request("GET", path or request["path"])
            answer = line.getresponse()
            return answer.read().decode() if answer.status == http.client.OK else ""
        return ""

    def stop(self, grace_s: float) -> None:
        """Send SIGTERM at the first call, and SIGKILL at a call after the grace period."""
        with contextlib.suppress(psutil.NoSuchProcess):
            if self.stopped_at is None:
                self.stopped_at = time.monotonic()
                self.main.send_signal(signal.SIGTERM)
            elif time.monotonic() > self.stopped_at + grace_s:
                self.main.kill()

    def observe(self) -> dict[str, Any]:
        """Check the container, and return the pod's status."""
        phase = "Running"
        state: dict[str, Any] = {"running": {}}
        if (code := self._process.poll()) is not None:
            self.host.power_off()  # the pod's other processes and its address disappear
            self.code = code if code >= 0 else 128 - code
            self.ended_at = time.monotonic()
            self.is_ready = False
            phase = "Failed" if code else "Succeeded"
            state = {"terminated": {"exitCode": self.code, "finishedAt": _now()}}
        elif time.monotonic() > self.started_at + self._container["readinessProbe"]["initialDelaySeconds"]:
            self.is_ready = self.is_ready or bool(self.get(probe="readinessProbe"))
        return {
            "phase": phase,
            "conditions": [{"type": "Ready", "status": str(self.is_ready)}],
            "containerStatuses": [{"name": self._container["name"], "state": state, "ready": self.is_ready}],
        }


class Kubelet:
    """Does its work in `sync()`, which a test calls while it waits."""

    def __init__(self, api: Api, hosts: Hosts, folder: Path) -> None:
        self.pods: dict[str, Pod] = {}
        self.as_init = False
        self._api = api
        self._hosts = hosts
        self._folder = folder
        self._heartbeats: dict[str, float] = {}  # of the live nodes
        self._reported: dict[str, dict[str, Any]] = {}

    def add_node(self, name: str) -> None:
        metadata = {"name": name, "labels": {"kubernetes.io/hostname": name}}
        self._api.create(NODES, name, metadata=metadata, status={"capacity": CAPACITY})
        self._heartbeats[name] = 0.0

    def power_off(self, node: str) -> None:
        """The node and its pods fall silent for ever."""
        del self._heartbeats[node]
        for pod in self.running():
            if pod.node == node:
                pod.host.power_off()

    def running(self) -> list[Pod]:
        """The live pods, oldest first."""
        return [pod for pod in self.pods.values() if pod.host.is_on]

    def sync(self) -> None:
        for node, sent_at in self._heartbeats.items():
            if time.monotonic() > sent_at + HEARTBEAT_S:
                ready = {"type": "Ready", "status": "True", "lastHeartbeatTime": _now()}
                self._api("PATCH", f"{NODES}/{node}/status", {"status": {"conditions": [ready]}})
                self._heartbeats[node] = time.monotonic()
        for wanted in self._api("GET", PODS)["items"]:
            if wanted["spec"].get("nodeName") in self._heartbeats:
                self._sync_pod(wanted)

    def _sync_pod(self, wanted: dict[str, Any]) -> None:
        name = wanted["metadata"]["name"]
        if name not in self.pods:
            self.pods[name] = Pod(wanted, self._hosts[len(self.pods)], self._folder, as_init=self.as_init)
        pod = self.pods[name]
        if pod.code is None and (status := pod.observe()) != self._reported.get(name):
            self._api("PATCH", f"{PODS}/{name}/status", {"status": status})
            self._reported[name] = status
        grace_s = wanted["metadata"].get("deletionGracePeriodSeconds")
        if grace_s is not None and pod.code is None:
            pod.stop(grace_s)
        elif grace_s:
            self._api("DELETE", f"{PODS}/{name}?gracePeriodSeconds=0")
