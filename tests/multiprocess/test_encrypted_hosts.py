"""Two emulated hosts with a secret, a site's certificates and --encrypt-transfers, seen from the network."""

import json
import os
import signal
import sys

import pytest

from long.host_losses import SCRIPT, is_protected, options_of, steps_of
from support.hosts import Hosts, start_job, wait_for
from support.jobs import DEADLINE_S
from support.site_certificates import Authority

SECRET = "5ec2e7" * 6
CAPTURE = """
import socket, sys
tap = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3))
tap.setsockopt(socket.SOL_SOCKET, 33, 1 << 25)  # SO_RCVBUFFORCE: lose no packet while this process is not running
print("capturing", flush=True)
with open(sys.argv[1], "wb", buffering=0) as file:
    while True:
        file.write(tap.recv(1 << 17))
"""
STRANGER = """
import json, psutil, socket, ssl, sys

def answer(port, secure):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.set_alpn_protocols(["h2"])
    try:
        line = socket.create_connection((sys.argv[1], port), 60)
        line = context.wrap_socket(line) if secure else line
        line.sendall(b"PRI * HTTP/2.0\\r\\n\\r\\nSM\\r\\n\\r\\n" + bytes(64) if secure else b"HFP1" + bytes(64))
        data = line.recv(100)
    except TimeoutError:
        return "kept open"
    except OSError:
        return "refused"
    return "refused" if data[:1] in (b"", b"\\x15") else data.hex()  # 0x15 is a TLS alert

ports = {one.laddr.port for one in psutil.net_connections("tcp") if one.status == "LISTEN"} - {int(sys.argv[2])}
print(json.dumps({port: [answer(port, False), answer(port, True)] for port in ports}))
"""

pytestmark = pytest.mark.skipif(Hosts.available() is not None, reason=f"no namespaces: {Hosts.available()}")


@pytest.mark.parametrize(
    "site",
    [
        True,
        pytest.param(False, marks=pytest.mark.long),
    ],
)
def test_the_network_shows_no_secret_message_or_state_and_strangers_are_refused_on_every_port(tmp_path, site):
    files = Authority(tmp_path).issue("trainers.example.org")
    certificates = [f"--tls-{name.rpartition('_')[2].lower()}={path}" for name, path in files.items()]
    certificates = [*certificates, "--tls-name=trainers.example.org"] if site else []
    options = [*options_of("1+1", "spread", lease_s=30.0), "--require-auth", *certificates]
    with Hosts(2) as hosts:
        hosts[1].popen(hosts[1].python(CAPTURE, str(tmp_path / "capture")))
        hosts[1].wait_for("capturing", DEADLINE_S)
        arguments, secret = ["--steps", "100000", "--step-seconds", "0.1"], {"HOLDFAST_TOKEN": SECRET}
        job = start_job(hosts, SCRIPT, arguments, options=[*options, "--encrypt-transfers"], env=secret)
        wait_for(lambda: is_protected(job) and steps_of(job) > 4, DEADLINE_S, "parity")

        command = job.processes[0].args
        store_port = command[command.index("--rdzv-endpoint") + 1].rpartition(":")[2]
        for host in hosts:
            answers = json.loads(host.run(host.python(STRANGER, host.address, store_port), deadline_s=DEADLINE_S))
            assert len(answers) >= 4, answers  # coordinator, liveness, parity and the rank
            assert {answer for both in answers.values() for answer in both} == {"refused"}, answers

        (first,) = [event for event in job.events() if event["event"] == "rank_started" and event["rank"] == 1]
        os.kill(first["pid"], signal.SIGKILL)
        wait_for(lambda: any(event["event"] == "recovery" for event in job.events()), DEADLINE_S, "the recovery")
        holdfast = [sys.executable, "-m", "holdfast"]
        status = json.loads(hosts[0].run([*holdfast, "status", "--json"], deadline_s=DEADLINE_S))
        assert (status["recoveries"], status["exactness"]["exact"]) == (1, True)

        (leader,) = [event["address"] for event in job.events() if event["event"] == "coordinator_started"]
        plain = hosts[1].popen([*holdfast, "run", "--join", leader, *certificates, str(SCRIPT), *arguments], env=secret)
        assert plain.wait(DEADLINE_S) == 2
        assert "pass the same TLS options on every host" in plain.tail()
        assert "handshake" not in job.tails().lower()
        job.kill()

    seen = (tmp_path / "capture").read_bytes()
    assert b"holdfast/bootstrap" in seen  # torch's store is not encrypted, which shows that the capture works
    for text in (SECRET, "holdfast-token", "holdfast.v1.Control", "PRI * HTTP/2", '"op":'):
        assert text.encode() not in seen
