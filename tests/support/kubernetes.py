"""Kubernetes' real control plane on loopback: etcd, the API server, the controllers and the scheduler.

Start it inside `Hosts.attached()`. That network namespace has no route out, and its ports are free. `make cluster`
installs the programs.
"""

import contextlib
import http.client
import json
import secrets
import ssl
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from support.waiting import wait_for

PROGRAMS: Final = Path(sys.prefix) / "kubernetes" / "bin"
CORE: Final = "/api/v1/namespaces/default"
PODS: Final = f"{CORE}/pods"
NODES: Final = "/api/v1/nodes"
JOBS: Final = "/apis/batch/v1/namespaces/default/jobs"
ADMISSION: Final = "admissionregistration.k8s.io/v1beta1"
"""The installed release has MutatingAdmissionPolicy only as a beta."""
CERTIFICATE: Final = (
    "openssl req -x509 -newkey rsa:2048 -nodes -keyout key -out crt -subj /CN=api -addext subjectAltName=IP:127.0.0.1"
)
API_SERVER: Final = f"""kube-apiserver --etcd-servers http://127.0.0.1:2379 --bind-address 127.0.0.1
    --advertise-address 10.99.0.1 --service-cluster-ip-range 10.98.0.0/24 --cert-dir . --tls-cert-file crt
    --tls-private-key-file key --token-auth-file tokens --service-account-key-file key
    --service-account-signing-key-file key --service-account-issuer https://127.0.0.1
    --disable-admission-plugins ServiceAccount
    --feature-gates MutatingAdmissionPolicy=true --runtime-config {ADMISSION}=true"""
CLIENT: Final = "--kubeconfig config --leader-elect=false --secure-port 0"
CONTROLLERS: Final = f"""kube-controller-manager {CLIENT} --node-monitor-grace-period 20s
    --controllers job,podgc,nodelifecycle,taint-eviction-controller,persistentvolume-binder"""


class Api:
    """A client of the API server."""

    def __init__(self, certificate: Path, token: str) -> None:
        self._tls = ssl.create_default_context(cafile=certificate)
        self._token = token

    def __call__(self, method: str, path: str, body: Any = None) -> Any:
        """Return the answer, or None if the object is gone. Raises AssertionError if the server refuses."""
        kind = "application/strategic-merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {self._token}", "Content-Type": kind}
        with contextlib.closing(http.client.HTTPSConnection("127.0.0.1", 6443, timeout=60, context=self._tls)) as line:
            line.request(method, path, body and json.dumps(body), headers)
            answer = line.getresponse()
            text = answer.read()
        if answer.status == http.client.NOT_FOUND and method != "POST":
            return None
        assert answer.status < http.client.BAD_REQUEST, f"{method} {path}: {text.decode()}"
        return text.decode() if answer.getheader("Content-Type", "").startswith("text/") else json.loads(text)

    def create(self, path: str, name: str, **fields: Any) -> None:
        """Create an object. An unknown field is an error."""
        self("POST", f"{path}?fieldValidation=Strict", {"metadata": {"name": name}, **fields})

    def is_ready(self) -> bool:
        """The server answers requests before it is healthy, and the controllers exit if that takes ten seconds more."""
        with contextlib.suppress(OSError, AssertionError):
            return self("GET", "/readyz") == "ok" and self("GET", CORE) is not None
        return False


@contextlib.contextmanager
def control_plane(folder: Path) -> Iterator[Api]:
    """Run the servers, with their data and logs in `folder`."""
    assert not subprocess.check_output(["ip", "route", "show", "default"]), "this network has a route out"
    subprocess.run(CERTIFICATE.split(), cwd=folder, check=True, capture_output=True)
    token = secrets.token_hex(16)
    (folder / "tokens").write_text(f"{token},admin,1,system:masters\n")
    config = {
        "current-context": "test",
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "admin"}}],
        "users": [{"name": "admin", "user": {"token": token}}],
        "clusters": [{"name": "test", "cluster": {"server": "https://127.0.0.1:6443", "certificate-authority": "crt"}}],
    }
    (folder / "config").write_text(json.dumps(config))
    with contextlib.ExitStack() as stack:

        def serve(command: str) -> subprocess.Popen[bytes]:
            name, *arguments = command.split()
            with (folder / f"{name}.log").open("w") as log:
                process = subprocess.Popen([PROGRAMS / name, *arguments], cwd=folder, env={}, stdout=log, stderr=log)
            stack.enter_context(process)
            stack.callback(process.kill)
            return process

        api = Api(folder / "crt", token)
        serve("etcd --data-dir data --unsafe-no-fsync")
        wait_for(api.is_ready, 180.0, (folder / "kube-apiserver.log").read_text, process=serve(API_SERVER), pause_s=0.5)
        serve(CONTROLLERS)
        serve(f"kube-scheduler {CLIENT}")
        yield api
