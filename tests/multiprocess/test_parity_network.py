"""Parity on a second, slow network interface, between two emulated hosts."""

import pytest

from holdfast.launcher.trial.faults.namespaces import _ip
from holdfast.proto import env

from long.host_losses import SCRIPT, compare, is_protected, options_of
from support import jobs
from support.hosts import Hosts, start_job, wait_for
from support.jobs import DEADLINE_S

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(Hosts.available() is not None, reason=f"no namespaces: {Hosts.available()}"),
]
MODEL = ("--steps", "120", "--width", "256")
STAGE_BYTES = 36 * 256**2


def received_bytes(host, interface):
    lines = host.run(["cat", "/proc/net/dev"]).splitlines()
    return next(int(line.split()[1]) for line in lines if line.split()[0] == f"{interface}:")


@pytest.mark.slow("two hosts start, and one is lost")
@pytest.mark.parametrize("addresses", [("10.78.0.1/24", "10.78.0.2/24"), ("fd78::1/64 nodad", "fd78::2/64 nodad")])
def test_encrypted_parity_uses_the_named_interface_and_rebuilds_a_lost_host(tmp_path, addresses):
    with Hosts(2) as hosts:
        _ip([f"link add name eth1 type veth peer name eth1 netns {hosts[1].name}"], hosts[0].name)
        for host, address in zip(hosts, addresses, strict=True):
            _ip([f"addr add dev eth1 {address}", "link set dev eth1 up"], host.name)
        arguments = [*MODEL, "--step-seconds", "0.2", "--hurry", str(tmp_path / "hurry")]
        options = [*options_of("1+1", "spread", lease_s=30.0), "--encrypt-transfers"]
        variables = {env.TOKEN: "5ec2e7" * 6, env.PARITY_IFNAME: "ib0,eth1"}
        job = start_job(hosts, SCRIPT, arguments, options=options, env=variables)
        wait_for(lambda: is_protected(job), DEADLINE_S, "parity")
        assert all(received_bytes(host, "eth1") > STAGE_BYTES // 2 for host in hosts)
        hosts[1].kill()
        (tmp_path / "hurry").touch()
        ended = job.wait(DEADLINE_S, only={0})
        assert ended.code == 0, ended.err
        (recovery,) = [event for event in ended.events if event["event"] == "recovery"]
        assert "parity" in recovery["sources"]
        assert compare(ended, jobs.reference(tmp_path, SCRIPT, *MODEL)) == []


def test_an_unknown_interface_is_one_error_on_each_host():
    with Hosts(2) as hosts:
        ended = start_job(hosts, SCRIPT, env={env.TOKEN: "test", env.PARITY_IFNAME: "ib0"}).wait(DEADLINE_S)
        assert ended.codes == {0: 2, 1: 2}, ended.err
        for text in ended.errs.values():
            assert text.count(f"{env.PARITY_IFNAME}=ib0 names no network interface") == 1, text
            assert "Traceback" not in text
