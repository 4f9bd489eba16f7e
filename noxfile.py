"""The targets that the Makefile forwards: checks, further tests with their environments, and the long campaigns.

Each environment is a folder in the main one, and is reused. A session's arguments go to its command.
"""

import os
import re
import sys
import sysconfig
import tempfile
from collections.abc import Callable, Iterable
from pathlib import Path

import nox

VENV = Path(sys.prefix)
HOLDFAST = str(VENV / "bin" / "holdfast")
nox.options.envdir = str(VENV)
nox.options.default_venv_backend = "venv"
nox.options.reuse_venv = "yes"
nox.options.sessions = []

DEEPSPEED = "deepspeed==0.20.4"
MEGATRON = "megatron-core==0.21.0"
WITHOUT_EXTENSIONS = {"DS_BUILD_OPS": "0"}
TRACKERS = ("wandb==0.32.0", "mlflow-skinny==3.19.0")
MICROMAMBA = (
    os.environ.get("MICROMAMBA", "micromamba"),
    "create",
    "-q",
    "-y",
    "--override-channels",
    "-c",
    "conda-forge",
)
ENDS = ("oldest", "newest")
ACCELERATE_WITH_FSDP2 = "accelerate==1.6.0"
"""The first release that has FSDP2. Only that job of the oldest end uses it."""
INTEROP = {"HOLDFAST_INTEROP": "1"}
PATIENT = {"external": True, "interrupt_timeout": 120}
"""After Ctrl-C, tests need time to end their jobs and servers."""
NO_HUB_PLUGIN = ("-p", "no:huggingface_hub")
"""The main environment's huggingface_hub registers a plugin that torchtitan's older one lacks."""
BY_FILE = ("--dist", "loadfile", "--no-loadscope-reorder")
OFFLINE = ("unshare", "--net", "--uts", "sh", "-ec", 'ip link set lo up; hostname localhost; exec "$@"', "sh")
"""The schedulers' servers run in a network namespace with no route out."""
TESTS = ("tests/compatibility", "tests/multiprocess", "tests/sim", "tests/unit", "tests/property", "benchmarks/tests")
SMOKE_TESTS = (
    *(f"test_{name}.py" for name in ("recovery", "smoke", "private_names", "leaving", "arriving", "real_folders")),
    *(f"test_{name}.py" for name in ("trackers", "owners", "stream_anchors", "protect_deepspeed", "resume")),
    "test_data_phases.py",
    "test_deepspeed_layouts.py",
    "test_exports.py",
    "test_global_batch.py",
    "test_healthy_job.py",
    "test_pipelines.py",
    "test_launch_commands.py::test_accelerates_default_configuration_gives_the_options_and_the_environment[fsdp]",
)
"""The part of tests/interop that CI runs."""
INTEROP_SMOKE = tuple(f"tests/interop/{test}" for test in SMOKE_TESTS)
TITAN_SMOKE = "tests/titan/test_titan_resume.py"
ON_EACH_RELEASE = ("tests/cuda/test_jobs_on_each_release.py", "tests/cuda/test_recorded_names.py")
ON_TRANSFORMERS_4 = "tests/interop/test_own_resume.py"
ROUND_TRIPS = "tests/property/test_nothing_vanishes.py::test_a_program_resumes_from_its_reshard_like_an_unbroken_run"
CI_TESTS = (*TESTS, "tests/gpu", *INTEROP_SMOKE, ON_TRANSFORMERS_4, TITAN_SMOKE)
"""Each of their files needs an entry in tests/costs.txt."""
PYTEST = ("-m", "pytest", "-q", "--durations", "10", "-o", "faulthandler_timeout=3600")
QUEUE = ("-n", "4", *BY_FILE, "--durations", "10")
CUDA_TORCH = "torch==2.16.0"
"""The main environment may have a CPU build instead."""
WORKING_TREE = {"PYTHONPATH": str(Path("build/links").absolute())}
WITH_SUPPORT = f"PYTHONPATH={Path('tests').absolute()}"

# ---- environments ---------------------------------------------------------------------------------------


def python(environment: str = "") -> str:
    return str(VENV / environment / "bin" / "python")


def pip(session: nox.Session, environment: str, *requirements: str) -> None:
    command = (python(environment), "-m", "pip", "install", "-q", *requirements)
    session.run_install(*command, env=WITHOUT_EXTENSIONS, external=True)


def upon_main(session: nox.Session, *requirements: str, between: str = "", deepspeed: bool = False) -> None:
    """Let the session's environment see the packages of `between` and of the main one, and install more, once."""
    stamp = VENV / session.name / ".ready"
    wanted = " ".join([*requirements, *([DEEPSPEED] if deepspeed else [])])
    if stamp.exists() and stamp.read_text() == wanted:
        return
    packages = Path(sysconfig.get_path("purelib")).relative_to(VENV)
    (VENV / session.name / packages / "base.pth").write_text(f"{VENV / between / packages}\n{VENV / packages}\n")
    pip(session, session.name, "setuptools>=77", *requirements)
    if deepspeed:
        pip(session, session.name, "--no-build-isolation", DEEPSPEED)
    stamp.write_text(wanted)


def with_holdfast(session: nox.Session, environment: str, *, extras: bool = False, torch: str = "") -> None:
    """Install torch and a wheel of Holdfast as in the main environment."""
    variables = [f"VENV={VENV / environment}", *([f"TORCH={torch}"] if torch else [])]
    session.run("make", "venv" if extras else "package", *variables, external=True)


def pytest(session: nox.Session, environment: str, *arguments: str, **variables: str) -> None:
    session.run(python(environment), "-m", "pytest", "-q", *arguments, *session.posargs, env=variables, **PATIENT)


def files_with(pattern: str, *folders: str) -> list[str]:
    paths = sorted(path for folder in folders for path in Path(folder).rglob("test_*.py"))
    return [str(path) for path in paths if re.search(pattern, path.read_text())]


def on_mock_gpus(environment: str) -> list[str]:
    """The arguments of `env` that start this environment's Python. The mocks are compiled at their first use."""
    return [WITH_SUPPORT, python(environment), "-m", "support.cuda_mock", python(environment)]


@nox.session(venv_params=["--without-pip"])
def cuda(session: nox.Session) -> None:
    """Install torch's CUDA build, for the mock GPUs."""
    upon_main(session, CUDA_TORCH, "nvidia-ml-py", deepspeed=True)


@nox.session(venv_params=["--without-pip"], requires=["cuda"])
def titan(session: nox.Session) -> None:
    """Install torchtitan over the CUDA build. Its dependencies conflict with those of transformers."""
    upon_main(session, CUDA_TORCH, "torchtitan==0.4.0", "tokenizers==0.22.2", between="cuda")


@nox.session(venv_params=["--without-pip"])
def smoke(session: nox.Session) -> None:
    """Install the frameworks that CI tests."""
    upon_main(session, "diffusers==0.44.0", "datasets==5.3.0", "einops", *TRACKERS, deepspeed=True)
    pip(session, "smoke", "--no-deps", MEGATRON)


@nox.session(venv_params=["--without-pip"])
def transformers4(session: nox.Session) -> None:
    """Install transformers 4 over the main environment."""
    pins = (
        "transformers==4.57.6",
        "huggingface_hub==0.36.0",
        "tokenizers==0.22.1",
        "peft==0.17.1",
        "accelerate==1.7.0",
    )
    upon_main(session, "--no-deps", *pins)


@nox.session
def interop(session: nox.Session) -> None:
    """Install the other frameworks."""
    with_holdfast(session, "interop", extras=True)
    pip(session, "interop", "--no-build-isolation", DEEPSPEED)
    libraries = ("sentence-transformers==6.4.0", "torchdata==0.11.0", "diffusers==0.44.0", "torchao==0.18.0")
    pinned = ("transformers==5.27.1", "accelerate==1.16.0", "lightning==2.6.6", "peft==0.22.0")
    pip(session, "interop", "trl==1.21.1", "datasets", "tyro", "tomli", "einops", *pinned, *libraries, *TRACKERS)
    pip(session, "interop", "mlflow==3.19.0")  # for its server
    pip(session, "interop", "--no-deps", "torchtitan==0.2.2", MEGATRON)  # Later ones need a newer torch.


def owners(session: nox.Session, environment: str, *more: str) -> None:
    """Test checkpoints against the libraries that own their formats."""
    files = ("tests/interop/test_owners.py", "tests/unit/ckpt/formats/test_fsdp_ranks.py")
    pytest(session, environment, *files, *more, HOLDFAST_LONG="1", **INTEROP)


@nox.session(name="test-interop", python=False, requires=["interop"])
def all_interop(session: nox.Session) -> None:
    """Run all tests against other frameworks."""
    pytest(session, "interop", "tests/interop", **INTEROP)
    pytest(session, "interop", "tests/interop/test_month.py", **INTEROP, HOLDFAST_LONG="1")
    owners(session, "interop", "-m", "long")


@nox.session
def latest(session: nox.Session) -> None:
    """Test checkpoints against the newest libraries, without pins."""
    with_holdfast(session, "latest", torch="torch")
    libraries = ("torch", "torchtitan", "transformers", "accelerate", "peft")
    pip(session, "latest", "--upgrade", "pytest", "hypothesis", *libraries)
    pip(session, "latest", "--upgrade", "--no-build-isolation", "deepspeed")
    owners(session, "latest", "tests/models/test_converted_names.py")


@nox.session
def cluster(session: nox.Session) -> None:
    """Install Ray, Kubernetes and Slurm. Slurm is only unpacked: no service, user or configuration appears."""
    default = "ray==2.61.0 kubernetes-validate==1.37.0 kubeflow-trainer-api==2.3.0 prometheus-client==0.27.0"
    upon_main(session, *os.environ.get("CLUSTER_PIP", default).split())
    if not (servers := VENV / "cluster" / "kubernetes").joinpath("bin/kube-apiserver").exists():
        session.run(*MICROMAMBA, "-p", str(servers), "etcd", "kubernetes-server=1.34", external=True)
    session.run("tests/cluster/unpack_slurm.sh", str(VENV / "cluster" / "slurm"), external=True)


@nox.session(name="test-programs", python=False)
def programs(session: nox.Session) -> None:
    """Run real programs at their own pins through a kill and a requeue. ARGS=--help lists the rows and options."""
    pip(session, "", "uv>=0.9")
    rows = os.environ.get("PROGRAMS", "").split()
    session.run("env", WITH_SUPPORT, f"UV={tool('uv')}", python(), "-m", "programs", *rows, *session.posargs, **PATIENT)


def end_environment(session: nox.Session) -> None:
    """Install one end of the supported range, with conda-forge's Python. tests/versions lists its packages."""
    end = session.name.removeprefix("environment-")
    conda, requirements = (Path("tests/versions", end + suffix) for suffix in (".conda", ".txt"))
    installed = VENV / end / ".torch"
    wanted = conda.read_text() + requirements.read_text()
    if not installed.exists() or installed.read_text() != wanted:
        session.run(*MICROMAMBA, "-p", str(VENV / end), *conda.read_text().split(), external=True)
        pins = re.findall(r"^(?!#|deepspeed)\S+", requirements.read_text(), re.MULTILINE)
        pip(session, end, "setuptools>=77", "pytest", "pytest-xdist", "hypothesis", "nvidia-ml-py", *pins)
        pip(session, end, "--no-build-isolation", "-r", str(requirements))
        if end == "oldest":
            pip(session, end, "--no-deps", "--upgrade", "--target", str(VENV / end / "fsdp2"), ACCELERATE_WITH_FSDP2)
        installed.write_text(wanted)
    with_holdfast(session, end)


def devices(session: nox.Session) -> None:
    """Run jobs with kills on the mock GPUs, and check the recorded names of torch, at one end of the range."""
    end = session.name.rpartition("-")[2]
    session.run("env", *on_mock_gpus(end), *PYTEST, *ON_EACH_RELEASE, *session.posargs, **PATIENT)


def versions(session: nox.Session) -> None:
    """Run the jobs on mock GPUs and CPUs, and the tests that depend on private names, at one end of the range."""
    end = session.name.removeprefix("versions-")
    devices(session)
    pytest(session, end, "-n", "2", *BY_FILE, "-m", "smoke", *files_with(r"mark\.smoke", "tests/multiprocess"))
    files = (
        "tests/versions",
        *(f"tests/interop/test_{name}.py" for name in ("launch_commands", "recovery", "private_names")),
        *(f"tests/interop/test_{name}.py" for name in ("resume", "own_resume")),
        "tests/interop/test_global_batch.py::test_only_fsdp2_that_did_not_accumulate_reduces_each_microbatch",
        *(f"tests/multiprocess/test_{name}.py" for name in ("platforms", "rebuildable_groups")),
        "tests/multiprocess/test_protect_foreign.py::test_ranks_that_die_under_torchrun_leave_no_trace",
        *(f"tests/unit/runtime/base/{name}.py" for name in ("rank/test_hang_probe", "state/test_dtensor")),
        "tests/unit/runtime/base/test_torch_compat.py",
        "tests/unit/launcher/agent/test_torch_compat.py",
        *(f"tests/unit/launcher/trial/test_{name}.py" for name in ("leftovers", "traces")),
    )
    pytest(session, end, "-n", "2", *BY_FILE, *files, **INTEROP)
    pytest(session, end, "tests/interop/test_pipelines.py", "-k", "megatron", **INTEROP)
    owners(session, end, ROUND_TRIPS)


for _name in ENDS:
    nox.session(end_environment, name=f"environment-{_name}", python=False)
    nox.session(devices, name=f"devices-{_name}", python=False, requires=[f"environment-{_name}"])
    nox.session(versions, name=f"versions-{_name}", python=False, requires=[f"environment-{_name}"])

# ---- checks and tests -----------------------------------------------------------------------------------


def tool(name: str, environment: str = "") -> str:
    return str(VENV / environment / "bin" / name)


def command(name: str, description: str, *words: str, requires: str = "", **variables: str) -> None:
    """Define a session that runs one command."""

    def run(session: nox.Session) -> None:
        session.run(*words, *session.posargs, env=variables, **PATIENT)

    run.__doc__ = description
    nox.session(run, name=name, python=False, requires=requires.split())


def group(name: str, description: str, *members: str, **variables: str) -> None:
    """Define a session that runs others. One that fails does not stop the rest."""

    def run(session: nox.Session) -> None:
        # session.notify() would not run the sessions that they require.
        session.run(tool("nox"), "-s", *members, "--", *session.posargs, env=variables, **PATIENT)

    run.__doc__ = description
    nox.session(run, name=name, python=False)


def selected(prefix: str, variable: str, default: Iterable[str]) -> list[str]:
    return [f"{prefix}-{name}" for name in os.environ.get(variable, "").split() or default]


def protoc(session: nox.Session, folder: str) -> None:
    """Generated code needs a protobuf at least as new as its compiler, so that is the oldest supported one."""
    compiler = VENV / "protoc"
    if not compiler.exists():
        pip(session, "", "--no-deps", "--target", str(compiler), "grpcio-tools==1.75.1")
    # -I maps proto/ to the import path that the generated code must use.
    options = ["-Iholdfast/proto/gen=proto", *(f"--{kind}_out={folder}" for kind in ("python", "pyi", "grpc_python"))]
    sources = [f"holdfast/proto/gen/{path.name}" for path in sorted(Path("proto").glob("*.proto"))]
    session.run(python(), "-m", "grpc_tools.protoc", *options, *sources, env={"PYTHONPATH": str(compiler)})
    # The last class opens a channel of its own for each call, which nothing may do: every channel needs the job's TLS.
    service = Path(folder, "holdfast/proto/gen/control_pb2_grpc.py")
    service.write_text(service.read_text().partition("\n\n # This class is part of an EXPERIMENTAL API.")[0])


@nox.session(python=False)
def proto(session: nox.Session) -> None:
    """Generate proto/gen from proto/*.proto."""
    protoc(session, "build/links")


@nox.session(python=False)
def check(session: nox.Session) -> None:
    """Check lint, formatting and generated code."""
    session.run(tool("ruff"), "check", ".")
    session.run(tool("ruff"), "format", "--check", ".")
    with tempfile.TemporaryDirectory() as folder:
        protoc(session, folder)
        compare = ("diff", "-r", "-x", "__init__.py", "-x", "__pycache__", f"{folder}/holdfast/proto/gen", "proto/gen")
        if session.run(*compare, silent=True, success_codes=(0, 1)):
            session.error("proto/gen is out of date: run make proto")


@nox.session(name="format", python=False)
def reformat(session: nox.Session) -> None:
    """Apply lint fixes and formatting."""
    session.run(tool("ruff"), "check", "--fix-only", ".")
    session.run(tool("ruff"), "format", ".")


@nox.session(python=False)
def types(session: nox.Session) -> None:
    """Type-check the packages and examples with mypy, and check the import rules."""
    session.run(tool("lint-imports"), "--no-cache", env=WORKING_TREE)
    # Given the packages by name, mypy would check the installed wheel instead.
    packages = ("proto", "ckpt", "runtime", "launcher", "examples")
    session.run(tool("mypy"), *(f"build/links/holdfast/{package}" for package in packages))


def changed_tests(session: nox.Session) -> list[str]:
    """The test files that are new or have changed since this branch left BASE, whether committed or not."""
    base = os.environ.get("BASE", "main")
    changed = session.run("git", "diff", "--name-only", "--diff-filter=d", "--merge-base", base, "--", silent=True)
    untracked = session.run("git", "ls-files", "--others", "--exclude-standard", silent=True)
    return [path for path in f"{changed}{untracked}".splitlines() if Path(path).match("test_*.py")]


@nox.session(python=False)
def quick(session: nox.Session) -> None:
    """Run `make test`, the fault table's tests, compatibility and the changed test files in one queue."""
    changed = changed_tests(session)
    pytest(session, "", *QUEUE, *TESTS, f"--quick={','.join(changed)}")
    parts = {"test-cuda": ["tests/gpu/"], "interop-smoke": INTEROP_SMOKE, "titan-smoke": [TITAN_SMOKE]}
    parts["transformers4-smoke"] = [ON_TRANSFORMERS_4]
    for name, arguments in parts.items():
        prefixes = tuple(argument.partition("::")[0] for argument in arguments)
        if files := [Path(path).name for path in changed if path.startswith(prefixes)]:
            session.run(tool("nox"), "-s", name, "--", "-k", " or ".join(files), *session.posargs, **PATIENT)


@nox.session(name="interop-smoke", python=False, requires=["smoke"])
def interop_smoke(session: nox.Session) -> None:
    """Train with each framework through a kill, and convert checkpoints to the universal format and back."""
    path = os.pathsep.join([str(VENV / "smoke/bin"), str(VENV / "bin"), os.environ["PATH"]])  # for their launchers
    variables = {**INTEROP, "HOLDFAST_INTEROP_QUICK": "1", "PATH": path}
    pytest(session, "smoke", "-n", "3", *BY_FILE, "--durations", "10", *INTEROP_SMOKE, **variables)


@nox.session(python=False, requires=["interop"])
def stacks(session: nox.Session) -> None:
    """Run each training stack through a kill."""
    pytest(session, "interop", "tests/interop/test_stacks.py", HOLDFAST_LONG="1")


@nox.session(name="test-cluster", python=False, requires=["cluster"])
def recipes(session: nox.Session) -> None:
    """Test the Slurm, Ray and Kubernetes recipes. Needs micromamba, and root on Debian."""
    tests = ("-m", "pytest", "-q", "-rfEsP", *(session.posargs or ["tests/cluster"]))
    session.run(*OFFLINE, python("cluster"), *tests, env={"HOLDFAST_CLUSTER": "1"}, **PATIENT)


@nox.session(python=False)
def chaos(session: nox.Session) -> None:
    """Train while processes are killed, stopped and hung at random."""
    job = (HOLDFAST, "run", "--nproc-per-node", "4", "examples/byte_decoder.py", "--steps", "300")
    session.run(HOLDFAST, "chaos", *session.posargs, "--", *job, **PATIENT)


MAIN_PYTEST = (tool("pytest"), "-q")
CUDA_PYTEST = ("env", *on_mock_gpus("cuda"), "-m", "pytest", "-q")
TITAN_PYTEST = (
    "env",
    f"PATH={VENV}/titan/bin:{VENV}/cuda/bin:{os.environ['PATH']}",
    *on_mock_gpus("titan"),
    *PYTEST,
    *NO_HUB_PLUGIN,
)

command("docs", "Build the manual into build/site.", tool("mkdocs"), "build", "--strict", "--quiet", **WORKING_TREE)
command("try", "Run the given tests on the working tree, without reinstalling.", *MAIN_PYTEST, **WORKING_TREE)
command("test-project", "Check the repository's own rules and CI's budget.", *MAIN_PYTEST, "tests/unit/project")
command("test-jobs", "Run the jobs that `make test` omits.", *MAIN_PYTEST, *QUEUE, "-m", "job and not smoke", *TESTS)
command("mock-gpus", "Compile the mock GPUs.", "env", *on_mock_gpus("cuda"), "-c", "import torch", requires="cuda")
command("test-cuda", "Run the device code on the mock GPUs.", *CUDA_PYTEST, *QUEUE, "tests/gpu", requires="cuda")
command("test-torchtitan", "Run torchtitan on the mock GPUs.", *TITAN_PYTEST, "tests/titan", requires="titan")
command(
    "transformers4-smoke",
    "Train with transformers 4 through kills.",
    *(python("transformers4"), *PYTEST, *NO_HUB_PLUGIN, ON_TRANSFORMERS_4),
    requires="transformers4",
    HOLDFAST_INTEROP_QUICK="1",
)
command("titan-smoke", "Stop and continue one torchtitan job.", *TITAN_PYTEST, TITAN_SMOKE, requires="titan")
command("bench", "Run a benchmark.", HOLDFAST, "bench")
command("gpu", "Run the tests and measurements that need a GPU.", HOLDFAST, "bench", "gpu")
group("test-versions", "Test the oldest and newest versions.", *selected("versions", "ENDS", ENDS))
group("programs", "The same as test-programs.", "test-programs")
for _name, _rows in {"trl": "trl trl_one_rank", "llama": "llama", "swift": "swift swift_one_rank"}.items():
    group(f"program-{_name}", f"The same as test-programs ARGS='{_rows}'.", "test-programs", PROGRAMS=_rows)
group("test-llama-factory", "The same as program-llama.", "program-llama")
group("test-latest", "The same as latest.", "latest")
group("smoke-environment", "The same as smoke.", "smoke")
group("titan-environment", "The same as titan.", "titan")

# ---- long campaigns -------------------------------------------------------------------------------------

IS_SAMPLE = {"sample": True, "full": False}[os.environ.get("SIZE", "full")]
CHAOS_TESTS = sorted(map(str, Path("tests/multiprocess").glob("test_*chaos.py")))
CAMPAIGNS: list[str] = []


def sized(sample: str, full: str = "") -> list[str]:
    """The words for this size. A tilde stands for a space inside a word."""
    return [word.replace("~", " ") for word in (sample if IS_SAMPLE else full).split()]


def growing(folder: str) -> list[str]:
    """The files of a folder that have more to run with HOLDFAST_LONG."""
    return [path for path in files_with(r"\b(HOLDFAST_)?LONG\b|sample_size|@given", folder) if path not in CHAOS_TESTS]


def long_tests(*arguments: str, scale: tuple[int, int] = (1, 20), environment: str = "") -> list[str]:
    return [f"HOLDFAST_LONG={scale[not IS_SAMPLE]}", python(environment), *PYTEST, *arguments]


def campaign(module: str, *arguments: str, environment: str = "") -> list[str]:
    return [WITH_SUPPORT, python(environment), "-m", f"long.{module}", *arguments]


def part(name: str, minutes: tuple[int, int], *commands: Callable[[], list[str]], requires: str = "") -> None:
    """Define `long-NAME`, with the time limits of its sample and its full size. Commands may start with variables."""

    def run(session: nox.Session) -> None:
        # SIGINT lets the part end its jobs and remove its namespaces.
        limit = ("--verbose", "--foreground", "--signal", "INT", "--kill-after", "2m", f"{minutes[not IS_SAMPLE]}m")
        for command in commands:
            session.run("timeout", *limit, "env", *command(), **PATIENT)

    CAMPAIGNS.append(name)
    nox.session(run, name=f"long-{name}", python=False, tags=["long"], requires=requires.split())


def seeds() -> list[str]:
    units = growing("tests/unit") if IS_SAMPLE else ["tests/unit"]
    return long_tests("-n", "2", "-m", "not long", "tests/sim", "tests/property", *units, scale=(2, 20))


def variants() -> list[str]:
    """Nothing else runs the tests marked `long`, so both sizes run all of them."""
    return long_tests("-n", "3", *BY_FILE, "-m", "long", *(f"--ignore={path}" for path in CHAOS_TESTS), *TESTS)


def jobs() -> list[str]:
    return long_tests("-m", "not long", *sized("-n 3 --dist loadfile --sample 4"), *growing("tests/multiprocess"))


def frameworks() -> list[str]:
    slow = "test_smoke other_world master_copy tied_models its_universal loads_deepspeeds_state"
    sample = sized(f"-n 2 --dist loadfile --sample 20 -k not~({'~or~'.join(slow.split())})")
    return ["HOLDFAST_INTEROP=1", *long_tests(*sample, "tests/interop", scale=(1, 1), environment="interop")]


def schedulers() -> list[str]:
    chosen = "test_defaults schema scancel only_the_shell a_jobset sigterm_to_the_driver"
    tests = long_tests(*sized(f"-k {'~or~'.join(chosen.split())}"), "tests/cluster", environment="cluster")
    return [*OFFLINE, "env", "HOLDFAST_CLUSTER=1", *tests]


def newest_cuda() -> list[str]:
    formats = sorted(map(str, Path("tests/unit/ckpt/formats").glob("test_dcp*.py")))
    return [python("newest"), *PYTEST, "tests/cuda/test_cuda_build.py", *formats]


part("planted", (15, 60), lambda: [python(), "tests/planted.py", *sized("--sample 4")])
part("seeds", (20, 180), seeds)
part("variants", (90, 240), variants)
part(
    "devices",
    (90, 90),
    lambda: ["HOLDFAST_LONG=1", *on_mock_gpus("cuda"), *PYTEST, "-n", "2", "-m", "long", "tests/gpu"],
    lambda: [*on_mock_gpus("cuda"), "tests/planted.py"],
    requires="cuda",
)
part("models", (10, 60), lambda: long_tests("-n", "2", *sized("--sample 4"), "tests/models", scale=(1, 1)))
part("jobs", (25, 240), jobs)
part("kills", (5, 30), lambda: [HOLDFAST, "bench", "campaign", *sized("--seeds 1 --layouts DP=2xPP=2~ZeRO-1")])
part(
    "checkpoints",
    (4, 40),
    lambda: campaign("checkpoint_faults", *sized("--damage 300 --kill 60 --full 30 --hostile 200")),
)
part(
    "resumes",
    (4, 20),
    lambda: campaign("resume_matrix", *sized("--sources DP=2~x~PP=2~ZeRO-1 --targets PP=3~uneven DP=3")),
)
part("combinations", (30, 180), lambda: campaign("combinations", "--random", *sized("0", "500")))
part("protection", (10, 60), lambda: campaign("protection", *sized("--count 3")))
part("hosts", (6, 120), lambda: campaign("host_losses", *sized("--codes 2+2 --sample 4")))
part("chaos", (15, 90), lambda: long_tests(*sized("-n 3"), *CHAOS_TESTS))
part("soak", (8, 60), lambda: [HOLDFAST, "bench", "campaign", "soak", *sized("--minutes 1 --layouts 2x2")])
part("goodput", (10, 20), lambda: [HOLDFAST, "bench", "campaign", "goodput", *sized("--failures 24 --speedup 16.7")])
part("patience", (6, 40), lambda: campaign("patience", "--minutes", *sized("0.5", "20")))
part(
    "age",
    (20, 360),
    lambda: campaign("age", "--steps", *sized("3000 --entries 97000", "100000"), environment="interop"),
    requires="interop",
)
part("interop", (20, 120), frameworks, requires="interop")
part("cluster", (15, 60), schedulers, requires="cluster")
part("install", (15, 15), lambda: long_tests("tests/install", scale=(1, 1)))
part("cuda", (15, 15), newest_cuda, requires="environment-newest")
group(
    "test-long",
    "Run a sample of every long campaign.",
    *selected("long", "LONG", CAMPAIGNS),
    SIZE=os.environ.get("SIZE", "sample"),
)
