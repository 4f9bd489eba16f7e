"""Conversion loses nothing silently: everything in a source is either in the target or reported as omitted.

    a synthetic job ─▶ torch.save, DCP, safetensors, DeepSpeed, Holdfast ─▶ `ckpt convert` ─▶ found or reported

Tensors are identified by dtype and bits, and other values by equality; both are unique in the job. The expected
contents come from the job, not from Holdfast's reader. A conversion with losses is rejected without --allow-lossy.

    a real program on 2 ranks ─▶ its own checkpoint ─▶ `ckpt reshard` ─▶ the same program on 3 ranks ─▶ the same losses
"""

import itertools
import json
import random
import re
import struct
import sys
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed.checkpoint as torch_dcp
from safetensors.torch import save_file
from torch import nn
from torch.distributed.checkpoint.state_dict import get_state_dict

from holdfast.ckpt.cli import main
from holdfast.ckpt.cli.source import open_path
from holdfast.ckpt.dtypes import FROM_TORCH, TORCH_NAMES
from holdfast.ckpt.tensors import load
from holdfast.ckpt.universal.accounting import keeps_of, left_out, widened
from holdfast.ckpt.universal.errors import MappingError
from holdfast.ckpt.universal.model import Checkpoint, ParamGroup, TensorState
from holdfast.ckpt.universal.read import Reader

from support import warm
from support.jobs import execute
from support.variants import LONG, long_except, sample_size

DEEPSPEED = ("deepspeed:zero1,dp=2", "deepspeed:zero3,dp=2", "deepspeed-universal")
TARGETS = ("holdfast", "torch", "dcp:dp=2", "fsdp2:dp=3", "hf", *DEEPSPEED)
COUNTS = {"torch": 8, "dcp": 5, "safetensors": 3}
SEEDS = [(k, seed) for k, n in COUNTS.items() for seed in range(sample_size(n // 3, n))]
Capture = pytest.CaptureFixture[str]
Held = dict[str, Any]
"""Maps a path in the job's state to a tensor's dtype and bits, or to a plain value."""
Bits = tuple[str, bytes]
TYPES = (torch.float32, torch.float64, torch.bfloat16, torch.float16)


class Net(nn.Module):
    """Two linear layers and a norm, randomly with buffers, tied or frozen layers, unusual parameters, mixed dtypes."""

    def __init__(self, chance: random.Random) -> None:
        super().__init__()
        sizes = chance.sample(range(2, 9), 3)
        norm = chance.choice([nn.LayerNorm, nn.BatchNorm1d])
        self.body = nn.Sequential(nn.Linear(sizes[0], sizes[1]), norm(sizes[1]), nn.Linear(*sizes[1:]))
        if chance.random() < 0.5:
            self.again = self.body[0]
        odd = {
            "scalar": torch.rand(()),
            "empty": torch.rand(0, 3),
            "turned": torch.rand(5, 4).t(),
            "wide": torch.rand(3, 7, dtype=torch.float64),
            "narrow": torch.rand(3, 8, dtype=torch.bfloat16),
        }
        for name in chance.sample(sorted(odd), chance.randrange(3)):
            self.register_parameter(name, nn.Parameter(odd[name], requires_grad=False))
        if chance.random() < 0.3:
            self.body[2].requires_grad_(False)
        types = chance.choice([TYPES[:1], TYPES[2:3], TYPES[:2], TYPES[::2], TYPES])
        for tensor in self.body.parameters():
            tensor.data = tensor.data.to(chance.choice(types))
        for buffer in self.buffers():
            if buffer.is_floating_point():
                buffer.normal_()


def trained(chance: random.Random, net: Net, *, named: bool) -> torch.optim.Optimizer:
    """A random optimizer after a few steps, in which some parameters got a gradient late or never."""
    moving = [(name, parameter) for name, parameter in net.named_parameters() if parameter.requires_grad]
    params: list[Any] = moving if named else [parameter for _, parameter in moving]
    groups = [params] if chance.random() < 0.4 else [params[::2], params[1::2]]
    made = torch.optim
    kind: Any = chance.choice([made.AdamW, made.SGD, made.NAdam, made.RMSprop, made.Adagrad, made.Adamax])
    more: dict[str, Any] = {"momentum": 0.9} if kind is made.SGD and chance.random() < 0.5 else {}
    more |= {"amsgrad": True} if kind is made.AdamW and chance.random() < 0.3 else {}
    optimizer = kind([{"params": group, "lr": chance.random()} for group in groups], **more)
    unused = chance.choice([0, 0, 0.3])
    for _ in range(chance.randrange(2, 5)):
        for _, parameter in moving:
            if parameter.grad is None and chance.random() >= unused:
                parameter.grad = torch.randn_like(parameter)
        optimizer.step()
    return optimizer


def values(chance: random.Random) -> dict[str, Any]:
    """Extra values that jobs save with their model. Each leaf is unique."""

    def number() -> int:
        return chance.randrange(10**6, 10**9)

    every = {
        "epoch": number(),
        "config": {"layers": number(), "name": f"run {number()}", "deep": [{"er": number()}, (number(), None)]},
        "best": chance.random(),
        "classes": {number(): f"class {number()}"},
        "ema": {"decay": chance.random(), "shadow": {"w": torch.randn(3, 2)}},
        "generators": [torch.randint(0, 255, (40,), dtype=torch.uint8), {"cuda": torch.randint(0, 255, (16,))}],
    }
    return {name: every[name] for name in chance.sample(sorted(every), 4)}


def held(value: Any, path: str = "") -> Iterator[tuple[str, Any]]:
    """Yield every tensor and leaf with its path, except parameter indices and names, which only identify states."""
    if path.endswith(".step") and not isinstance(value, dict):
        yield path, float(value)
    elif isinstance(value, torch.Tensor):
        data = value.detach().contiguous().flatten().view(torch.uint8).numpy().tobytes()
        yield path, (FROM_TORCH[str(value.dtype).removeprefix("torch.")], data)
    elif isinstance(value, (dict, list, tuple)):
        for key, item in value.items() if isinstance(value, dict) else enumerate(value):
            if key in ("params", "param_names"):
                continue
            yield from held(item, f"{path}.{key}" if path else str(key))
    elif type(value) in (int, float, str) and value not in (0, 1, ""):
        yield path, value


def found_in(path: Path) -> tuple[set[Bits], set[Any]]:
    """The dtype and bits of every tensor in a checkpoint, and all plain values in it."""
    with Reader(open_path(path)) as reader:
        checkpoint = reader.checkpoint
        bits = {(tensor.dtype, bytes(reader.read(*key))) for key, tensor in checkpoint.states.items()}
    groups = [dict(group.hyper) for group in checkpoint.groups]
    leaves = {leaf for _, leaf in held([checkpoint.metadata, groups])} | {*checkpoint.steps.values()}
    # optimizer steps stored as scalar tensors
    leaves |= {struct.unpack("<f", one)[0] for _, one in bits if len(one) == 4}
    return bits, leaves


def convert(capsys: Capture, source: Path, out: Path, to: str) -> str:
    """Convert, and return the reported omissions and dtype changes. Losses must require --allow-lossy."""
    words = ["convert", str(source), str(out), "--to", to, "--no-sync", "--json", "--param-names=model-order"]
    code = main(words)
    said = capsys.readouterr()
    if code == 7:
        assert not out.exists()
        assert main([*words, "--allow-lossy"]) == 0, capsys.readouterr().err
        said = capsys.readouterr()
        assert json.loads(said.out)["losses"]
    else:
        assert code == 0, said.err
        assert json.loads(said.out)["losses"] == []
    listed = json.loads(said.out)
    return "; ".join([*listed["losses"], *listed["unasked"], *listed["notes"]])


def missing(job: Held, out: Path, listed: str) -> list[str]:
    """The paths that are neither in `out` nor reported by the name of their parameter, state or enclosing value."""
    bits, leaves = found_in(out)
    there = bits | leaves | {item for place, item in job.items() if any(word in listed for word in _words(place))}
    if "masters" in listed:
        there |= {item for item in job.values() if isinstance(item, tuple) and bits.intersection(_masters(*item))}
    return [place for place, item in job.items() if item not in there]


def _masters(dtype: str, data: bytes) -> Iterator[Bits]:
    """The master copies that a weight may have: the same values in wider types."""
    if dtype in ("BF16", "F16", "F32") and data:
        values = torch.frombuffer(bytearray(data), dtype=getattr(torch, TORCH_NAMES[dtype]))
        yield "F32", values.float().numpy().tobytes()
        yield "F64", values.double().numpy().tobytes()


def _words(place: str) -> tuple[str, ...]:
    """The names by which a report may refer to this path."""
    first, _, rest = place.partition(".")
    if rest.startswith("state."):
        return rest.rpartition(".")[2], "optimizer states are left out" if rest.endswith(".step") else place
    return (rest,) if first in ("model", "state_dict", "net") else (first, place)


def saved(kind: str, seed: int, folder: Path) -> tuple[Path, Held]:
    """Save a job as its framework would, and return the path and the contents."""
    chance = random.Random(f"{kind} {seed}")
    torch.manual_seed(seed)
    net = Net(chance)
    if kind == "safetensors":
        tensors = {
            name: tensor.clone().contiguous() for name, tensor in net.state_dict().items() if tensor.is_floating_point()
        }
        save_file(tensors, folder / "a.safetensors", metadata={"format": "pt", "run": f"of {seed}"})
        return folder / "a.safetensors", dict(held(tensors))
    optimizer = trained(chance, net, named=chance.random() < 0.5)
    if kind == "dcp":
        model, optim = get_state_dict(net, optimizer)
        job = {"model": model, "optim": optim, **values(chance)}
        torch_dcp.save(job, checkpoint_id=folder / "dcp", no_dist=True)
        return folder / "dcp", dict(held(job))
    keys = chance.choice([("model", "optimizer"), ("state_dict", "opt"), ("net", "optim")])
    job = {keys[0]: net.state_dict(), keys[1]: optimizer.state_dict(), **values(chance)}
    torch.save(job, folder / "a.pt")
    return folder / "a.pt", dict(held(job))


@pytest.mark.filterwarnings("ignore::UserWarning")
@pytest.mark.parametrize(("kind", "seed"), SEEDS)
def test_all_that_a_job_saved_is_in_every_target_or_listed(
    capsys: Capture, tmp_path: Path, kind: str, seed: int
) -> None:
    source, job = saved(kind, seed, tmp_path)
    assert missing(job, source, "") == [], "Holdfast's reader lost values"
    said = {source: ""}
    for number, target in enumerate(TARGETS):
        if target.startswith("deepspeed") and not open_path(source).groups:
            continue  # rejected with an error: DeepSpeed checkpoints require an optimizer
        out = tmp_path / f"out{number}"
        said[out] = convert(capsys, source, out, target)
        assert missing(job, out, said[out]) == [], target
    # Each output is also a source in its format. The next target depends on the seed.
    for number, (made, listed) in enumerate([*said.items()][1:]):
        on = TARGETS[(number + seed) % len(TARGETS)]
        if on.startswith("deepspeed") and not open_path(made).groups:
            continue
        out = tmp_path / f"next{number}"
        assert missing(job, out, f"{listed}; {convert(capsys, made, out, on)}") == [], (made, on)


def test_steps_are_reported_as_omitted_if_the_target_cannot_store_them() -> None:
    checkpoint = Checkpoint(Path(), "made up", {}, groups=(ParamGroup(0, {}, ("a",)),), steps={"a": 3, "b": 4})
    assert left_out(checkpoint, keeps_of("holdfast")) == []
    assert left_out(checkpoint, keeps_of("torch")) == ["the optimizer's steps are left out: b"], "it is in no group"
    assert left_out(checkpoint, keeps_of("hf"))[-1] == "the optimizer's steps are left out: a, b"


# ---- round trips --------------------------------------------------------------------------------------------------

PROGRAM = Path(warm.__file__).parent / "scripts" / "round_trip.py"
SETUPS = [f"{a}-{b}" for a in ("transformers", "accelerate", "lightning") for b in ("ddp", "deepspeed", "fsdp2")]
TRAININGS = list(itertools.product((False, True), (False, True), ("", "average", "second")))


def cases_of_round_trip() -> list[dict[str, Any]]:
    """Every combination of LoRA, compilation and a further module. Ties, stages and routes are in every pair."""
    cases = []
    for number, (lora, compiled, extra) in enumerate(TRAININGS):
        case = {"name": f"case-{number}", "number": number, "lora": lora, "compiled": compiled, "extra": extra}
        case |= {"tied": number % 4 in (1, 2), "stage": 2 + number % 2, "is_direct": number % 8 < 3, "resume": None}
        cases.append(case)
    return cases if LONG else cases[2::5]


def observations(setup: str, ranks: int, cases: list[dict[str, Any]], folder: Path) -> list[dict[str, list[float]]]:
    """Run the program under torchrun. Return each case's loss and the value of its further module, by step."""
    program, backend = setup.split("-")
    folder.mkdir()
    (folder / "cases.json").write_text(json.dumps(cases))
    variables = {warm.MODULES: warm.LIGHTNING if program == "lightning" else warm.TRANSFORMERS, warm.RANKS: str(ranks)}
    variables |= {"GLOO_SOCKET_IFNAME": "lo", **({"DS_ACCELERATOR": "cpu"} if find_spec("deepspeed") else {})}
    command = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", str(ranks)]
    ended = execute(folder, [*command, str(PROGRAM), program, backend, "cases.json"], env=variables, deadline_s=1200)
    assert ended.code == 0, ended.out[-500:] + ended.err
    return [json.loads((folder / f"{case['name']}.json").read_text()) for case in cases]


def target_of(setup: str, case: dict[str, Any]) -> str:
    """The format in which the program has saved, for three ranks."""
    program, backend = setup.split("-")
    if backend == "deepspeed":
        return f"deepspeed:zero{case['stage']},dp=3"
    if backend == "fsdp2" and (program in ("dcp", "lightning") or case["stage"] == 3):
        return "fsdp2:dp=3"
    return "trainer" if program == "transformers" else program


def saved_keys(folder: Path) -> dict[Path, Any]:
    """The keys and paths of each distributed checkpoint in a folder, as torch reads them."""
    found = {file.parent: torch_dcp.FileSystemReader(file.parent).read_metadata() for file in folder.rglob(".metadata")}
    return {path.relative_to(folder): (set(one.state_dict_metadata), one.planner_data) for path, one in found.items()}


def file_names(folder: Path) -> set[str]:
    """The files without the numbers of their ranks. DeepSpeed's script is not part of a checkpoint."""
    names = {str(path.relative_to(folder)) for path in folder.rglob("*")} - {"zero_to_fp32.py"}
    return {re.sub(r"(__|zero_pp_rank_)\d+", r"\1", name) for name in names}


@pytest.mark.job
@pytest.mark.slow("two jobs of a real program")
@pytest.mark.parametrize("setup", long_except(["dcp-fsdp2", *SETUPS], "dcp-fsdp2"))
def test_a_program_resumes_from_its_reshard_like_an_unbroken_run(capsys: Capture, tmp_path: Path, setup: str) -> None:
    cases = cases_of_round_trip()
    if setup.endswith("deepspeed") and pytest.importorskip("deepspeed").__version__ == "0.19.0":
        cases = [case for case in cases if case["stage"] == 2]  # On CPUs, its unbroken ZeRO-3 runs sometimes give NaNs.
    if setup == "transformers-deepspeed" and pytest.importorskip("deepspeed").__version__.startswith("0.18."):
        # With LoRA, one parameter group is empty. DeepSpeed drops it, so the scheduler fails even without Holdfast.
        cases = [case for case in cases if not case["lora"]]
    if setup in ("transformers-fsdp2", "accelerate-fsdp2"):
        # 1.4 has no FSDP2, and 1.6 fails its own resume. So does 1.11, with adapters or with tied weights in shards.
        pytest.importorskip("accelerate", minversion="1.12")
    unbroken = observations(setup, 2, cases, tmp_path / "saving")
    for case in cases:
        (saved,) = (tmp_path / "saving" / case["name"]).glob("checkpoint-2*")
        out = tmp_path / case["name"] / saved.name
        out.parent.mkdir()
        source = saved if case["is_direct"] else out.parent / "universal"
        assert case["is_direct"] or main(["convert", str(saved), str(source), "--no-sync"]) == 0, capsys.readouterr()
        code = main(["reshard", str(source), str(out), "--to", target_of(setup, case), "--no-sync"])
        assert code == 0, (case, capsys.readouterr().err)
        assert (file_names(out), saved_keys(out)) == (file_names(saved), saved_keys(saved)), case
        case["resume"] = str(out)
    resumed = observations(setup, 3, cases, tmp_path / "resuming")
    for case, expected, found in zip(cases, unbroken, resumed, strict=True):
        assert len({round(loss, 4) for loss, _ in expected.values()}) == 4, "a lost update would not show"
        # The mean of three equal gradients is rounded, unlike that of two.
        assert found == {step: pytest.approx(expected[step], rel=2e-6) for step in "23"}, case


# ---- single cases -------------------------------------------------------------------------------------------------


def job_of(folder: Path, net: nn.Module, *, without: str = "", late: str = "") -> tuple[Path, Held]:
    """Three steps of AdamW in one group; `without` never had a gradient, `late` only in the last step."""
    named = [(name, parameter) for name, parameter in net.named_parameters() if parameter.requires_grad]
    optimizer = torch.optim.AdamW(named)
    for step in range(3):
        for name, parameter in named:
            if name != without and (name != late or step == 2):
                parameter.grad = torch.randn_like(parameter)
        optimizer.step()
    job = {"model": net.state_dict(), "optimizer": optimizer.state_dict()}
    torch.save(job, folder / "a.pt")
    return folder / "a.pt", dict(held(job))


@pytest.mark.parametrize("target", TARGETS)
@pytest.mark.parametrize("dtype", [torch.float64, torch.float32, torch.float16])
def test_a_frozen_parameter_keeps_its_type_beside_others(
    capsys: Capture, tmp_path: Path, target: str, dtype: torch.dtype
) -> None:
    net = nn.Linear(2, 2, dtype=torch.bfloat16 if dtype == torch.float32 else torch.float32)
    net.register_parameter("frozen", nn.Parameter(torch.randn(3, 5, dtype=dtype), requires_grad=False))
    source, _ = job_of(tmp_path, net)
    convert(capsys, source, tmp_path / "out", target)
    found = load(tmp_path / "out")["frozen"]
    assert found.dtype == dtype
    assert torch.equal(found, net.frozen)


@pytest.mark.parametrize("target", DEEPSPEED)
def test_a_parameter_that_never_had_a_gradient_has_states_of_zeros_in_deepspeeds_groups(
    capsys: Capture, tmp_path: Path, target: str
) -> None:
    source, job = job_of(tmp_path, nn.Linear(3, 2), without="bias")
    listed = convert(capsys, source, tmp_path / "out", target)
    assert "get zeros and count as trained: bias" in listed
    assert missing(job, tmp_path / "out", "") == []
    assert torch.equal(load(tmp_path / "out", state="exp_avg_sq")["bias"], torch.zeros(2))


@pytest.mark.parametrize("target", DEEPSPEED)
def test_a_group_with_different_steps_gets_the_latest_in_a_lossy_deepspeed_conversion(
    capsys: Capture, tmp_path: Path, target: str
) -> None:
    source, job = job_of(tmp_path, nn.Linear(3, 2), late="weight")
    assert "different steps" in (listed := convert(capsys, source, tmp_path / "out", target))
    assert "weight (1)" in listed
    assert open_path(tmp_path / "out").steps == {"weight": 3, "bias": 3}
    assert missing({key: item for key, item in job.items() if not key.endswith("step")}, tmp_path / "out", "") == []


def test_optimizer_state_in_a_single_deepspeed_file_is_converted_or_reported(capsys: Capture, tmp_path: Path) -> None:
    weight, other = torch.randn(4, 3), torch.randn(5)
    moments = {"exp_avg": torch.randn(4, 3), "factor": torch.randn(4), "bound": torch.randn(())}
    inner = {
        "state": {0: {"step": 3, **moments}, 1: {"step": 3, "exp_avg": torch.randn(5), "kind": "of its own"}},
        "param_groups": [{"lr": 0.125, "params": [0, 1]}],
    }
    optimizer = {
        "fp32_groups": [[weight, other]],
        "optimizer_state_dict": inner,
        "cur_scale": 4096.5,
        "clip_grad": 0.75,
    }
    module = {"w": weight.bfloat16(), "b": other.bfloat16()}
    counts = {"global_steps": 3, "dp_world_size": 1, "mp_world_size": 1}
    (tmp_path / "global_step3").mkdir()
    job = {"module": module, "optimizer": optimizer, "buffer_names": [], **counts}
    torch.save(job, tmp_path / "global_step3/mp_rank_00_model_states.pt")
    listed = convert(capsys, tmp_path / "global_step3", tmp_path / "out", "holdfast")
    assert missing(dict(held(job)), tmp_path / "out", "") == ["optimizer.optimizer_state_dict.state.1.kind"]
    assert "kind" in listed


def test_incompatible_dtypes_in_a_deepspeed_group_omit_states_and_reject_parameters() -> None:
    def group(weight: str, state: str) -> Checkpoint:
        types = {("a", "weight"): "F32", ("b", "weight"): weight, ("a", "state1"): "F32", ("b", "state1"): state}
        states = {key: TensorState(*key, dtype, (2,), ()) for key, dtype in types.items()}
        return Checkpoint(Path(), "made up", states, groups=(ParamGroup(0, {}, ("a", "b")),))

    assert left_out(group("BF16", "F64"), keeps_of("deepspeed")) == []
    listed = left_out(group("BF16", "U8"), keeps_of("deepspeed"))
    assert listed == ["optimizer states are left out: state1 (2)"], "quantized state cannot be cast"
    assert widened(group("BF16", "U8"), keeps_of("deepspeed")) == []
    assert "of b:" in widened(group("BF16", "U8"), keeps_of("deepspeed:zero3"))[0], "only its master copy is stored"
    with pytest.raises(MappingError, match="have incompatible dtypes"):
        left_out(group("C64", "F32"), keeps_of("deepspeed"))
