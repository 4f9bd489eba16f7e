"""The commands that users type, with and without `holdfast run --protect` in front of them."""

from importlib.metadata import version
from pathlib import Path

import pytest
from packaging.version import Version

from holdfast.launcher.cli.inner_command import unwrap
from holdfast.proto.errors import ConfigError

from support.commands import assert_survives_a_kill, environment, run, written
from support.stacks import SCRIPTS

pytestmark = [pytest.mark.usefixtures("lab"), pytest.mark.slow("starts real launchers")]
ONE_HOST = {"compute_environment": "LOCAL_MACHINE", "num_processes": 2, "num_machines": 1}
TWO_HOSTS = {"num_processes": 4, "num_machines": 2, "machine_rank": 1, "main_process_ip": "127.0.0.1"}
TWO_HOSTS |= {"main_process_port": 29555}
SECOND_OF_TWO = "--nnodes=2 --nproc-per-node=2 --node-rank=1"
ACCELERATE = Version(version("accelerate"))
FSDP2 = {"FSDP_VERSION": "2"} if Version("1.6") <= ACCELERATE else {}


@pytest.mark.usefixtures("deepspeed")
def test_accelerate_launch_with_a_deepspeed_configuration_survives_a_kill(tmp_path: Path, free_port) -> None:
    zero = {"zero_stage": 2, "gradient_accumulation_steps": 2, "gradient_clipping": 1.0}
    config = written(tmp_path / "a.yaml", **ONE_HOST, distributed_type="DEEPSPEED", deepspeed_config=zero)
    port = 0 if Version("1.11") <= ACCELERATE else free_port()  # With 0, older ones hang without Holdfast too.
    launch = ["accelerate", "launch", "--config_file", config, "--main_process_port", str(port)]
    assert_survives_a_kill(tmp_path, [*launch, "-m", "zero_launched", "--out", "out"], "out/final.json")


@pytest.mark.usefixtures("deepspeed")
def test_deepspeed_survives_a_kill(tmp_path: Path, free_port) -> None:
    launch = ["deepspeed", f"--master_port={free_port()}"]
    command = [*launch, str(SCRIPTS / "zero_launched.py"), "--zero2", "--fp32", "--out", "out"]
    assert_survives_a_kill(tmp_path, command, "out/final.json", LOCAL_SIZE="2")  # the number of CPU devices


def test_a_lightning_script_gets_a_rank_for_each_device_and_survives_a_kill(tmp_path: Path) -> None:
    command = ["python", str(SCRIPTS / "lightning_devices.py"), "--out", "out"]
    assert_survives_a_kill(tmp_path, command, "out/final.json")


@pytest.mark.parametrize(
    ("options", "arguments", "reason"),
    [([], ["--spawn"], "use strategy='ddp'"), (["--nproc-per-node", "1"], [], "pass --nproc-per-node 2")],
)
def test_lightning_devices_that_cannot_be_ranks_are_refused(
    options: list[str], arguments: list[str], reason: str, tmp_path: Path
) -> None:
    holdfast = ["python", "-m", "holdfast.launcher.cli", "run", "--protect", *options]
    assert reason in run(tmp_path, [*holdfast, str(SCRIPTS / "lightning_devices.py"), "--out", "out", *arguments], 2)


@pytest.mark.parametrize(
    ("config", "options", "variables"),
    [
        (
            {"distributed_type": "FSDP", "mixed_precision": "bf16", "fsdp_config": {"fsdp_version": 2}},
            "--nnodes=1 --nproc-per-node=2",
            {"ACCELERATE_USE_FSDP": "true", "ACCELERATE_MIXED_PRECISION": "bf16", **FSDP2},
        ),
        ({"distributed_type": "MULTI_GPU", **TWO_HOSTS}, f"{SECOND_OF_TWO} --rdzv-endpoint=127.0.0.1:29555", {}),
        (
            {"distributed_type": "MULTI_CPU", "use_cpu": True, "mpirun_config": {"mpirun_hostfile": "hosts"}},
            "--nnodes=1 --nproc-per-node=2",
            {"ACCELERATE_USE_CPU": "True"},
        ),
    ],
    ids=["fsdp", "hosts", "cpus"],
)
def test_accelerates_default_configuration_gives_the_options_and_the_environment(
    config: dict[str, object], options: str, variables: dict[str, str], tmp_path: Path
) -> None:
    written(tmp_path / "accelerate" / "default_config.yaml", **ONE_HOST | config)
    command = unwrap(["accelerate", "launch", "train.py", "--lr", "1"], environment(tmp_path, HF_HOME=str(tmp_path)))
    assert set(command.launcher_options) - {"--standalone"} == set(options.split())
    assert command.program == ("train.py", "--lr", "1")
    assert variables.items() <= command.environment.items()


@pytest.mark.usefixtures("deepspeed")
def test_deepspeed_runs_on_each_host_and_never_through_ssh(tmp_path: Path) -> None:
    (hosts := tmp_path / "hosts").write_text("localhost slots=2\n127.0.0.1 slots=2\n")
    launch = ["deepspeed", f"--hostfile={hosts}", "--master_addr=127.0.0.1", "--master_port=29555"]
    command = unwrap([*launch, "--no_ssh", "--node_rank=1", "train.py"], environment(tmp_path))
    assert set(command.launcher_options) == {*SECOND_OF_TWO.split(), "--master-addr=127.0.0.1", "--master-port=29555"}
    assert command.program == ("train.py", "--local_rank=${local_rank}")
    assert "RANK" not in command.environment
    with pytest.raises(ConfigError, match="must be started on each host: pass --no_ssh"):
        unwrap([*launch, "train.py"], environment(tmp_path))


def test_a_launchers_own_error_is_one_line(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"^accelerate launch: .*absent\.yaml[^\n]*$"):
        unwrap(["accelerate", "launch", "--config_file", "absent.yaml", "train.py"], environment(tmp_path))
