"""Checkpoints that DeepSpeed writes in generated layouts convert to the live model's weights, and load again.

CI runs SAMPLE. With HOLDFAST_LONG, every two values of DIMENSIONS meet in some layout.
"""

import shutil

import covertable
import pytest
import torch

from holdfast.ckpt.cli import main

from support.variants import LONG

DIMENSIONS = {
    "stage": [0, 1, 2, 3],
    "dtype": ["fp32", "bf16", "fp16"],
    "pipeline": [0, 1, 2],
    "experts": ["none", "native", "uneven", "autoep"],
    "ep": [1, 2],
    "frozen": ["none", "layers", "parts", "experts"],
    "tied": [False, True],
}
RULES = {
    ("stage", "pipeline"): lambda case: case["stage"] < 2 or not case["pipeline"],
    ("stage", "experts"): lambda case: case["stage"] < 3 or case["experts"] in ("none", "autoep"),
    ("stage", "frozen"): lambda case: case["stage"] < 3 or case["frozen"] != "experts",
    ("pipeline", "experts"): lambda case: case["experts"] != "autoep" or not case["pipeline"],
    ("pipeline", "ep"): lambda case: case["ep"] == 1 or case["pipeline"] < 2,
    ("experts", "ep"): lambda case: case["ep"] == 1 or case["experts"] != "none",
    ("experts", "frozen"): lambda case: case["frozen"] != "experts" or case["experts"] != "none",
}
"""What DeepSpeed can train and save on two ranks."""
SAMPLE = [
    (1, "bf16", 2, "none", 1, "layers", True),
    (3, "bf16", 0, "autoep", 2, "layers", False),
    (2, "fp32", 0, "uneven", 2, "parts", True),
    (0, "bf16", 2, "none", 1, "parts", True),
]
FOUR_RANKS = [
    (3, "bf16", 0, "autoep", 2, "none", True),
    (1, "bf16", 0, "autoep", 2, "none", False),
    (2, "bf16", 0, "uneven", 2, "none", False),
    (1, "bf16", 2, "native", 2, "layers", True),
]
pytestmark = [pytest.mark.usefixtures("deepspeed"), pytest.mark.slow("DeepSpeed trains every layout")]


def named(cases, world):
    return {"-".join(map(str, (*case, world))): dict(zip(DIMENSIONS, case, strict=True), world=world) for case in cases}


def all_pairs():
    rules = [{"operator": "fn", "requires": list(names), "evaluate": rule} for names, rule in RULES.items()]
    return [[case[name] for name in DIMENSIONS] for case in covertable.make(DIMENSIONS, constraints=rules)]


CASES = named(SAMPLE, 2) | (named(all_pairs(), 2) | named(FOUR_RANKS, 4) if LONG else {})


def ckpt(*arguments):
    return main([*map(str, arguments)])


def saved(lab, name):
    """Return the layout's folder and each rank's report. One job writes up to eight layouts."""
    world = CASES[name]["world"]
    peers = [other for other, case in CASES.items() if case["world"] == world]
    first = peers.index(name) // 8 * 8
    cases = {other: CASES[other] for other in peers[first : first + 8]}
    root, _ = lab.once(f"layouts-{world}-{first}", lambda at: lab.deepspeed_layouts(world, cases=cases, folder=str(at)))
    return root / name, [torch.load(root / name / f"rank-{rank}.pt") for rank in range(world)]


def gathered(reports, case):
    state = {name: tensor for report in reversed(reports) for name, tensor in report["saved"].items()}
    stacks = [name for name in state if ".experts.w" in name]
    return state | {name: torch.cat([report["saved"][name] for report in reports[: case["ep"]]]) for name in stacks}


@pytest.mark.parametrize("name", CASES)
def test_a_conversion_has_the_live_models_state_dict(lab, name, tmp_path):
    folder, reports = saved(lab, name)
    case = CASES[name]
    expected = gathered(reports, case)
    if (
        case["pipeline"]
        and case["tied"]
        and (case["stage"], case["experts"]) == (0, "none")
        and case["dtype"] != "bf16"
    ):
        expected["0.weight"] = expected["5.weight"] = expected.pop("tied_modules.words.weight")  # No file has the key.
    assert ckpt("verify", folder / "saved") == 0
    assert ckpt("diff", folder / "saved", folder / "ours") == 0
    for masters in ("false", "true"):
        target = ["--to", f"torch:masters={masters}", "--allow-lossy", "--no-sync"]
        assert ckpt("convert", folder / "ours", tmp_path / masters, *target) == 0
        found = torch.load(tmp_path / masters, weights_only=False)["model"]
        assert found.keys() == expected.keys()
        assert [key for key, tensor in expected.items() if not found[key].to(tensor.dtype).equal(tensor)] == []


def refusal_of(case):
    """Return the reason why Holdfast does not write this layout, if there is one."""
    has_masters = case["dtype"] == "bf16" or (case["dtype"] == "fp16" and not case["pipeline"])
    if case["stage"] == 0 and not (has_masters and case["experts"] == "none"):
        return "no optimizer groups"
    if case["experts"] == "autoep":
        return "not supported for AutoEP"
    return "not supported for experts in several" if case["experts"] != "none" and case["pipeline"] > 1 else ""


@pytest.mark.parametrize("name", CASES)
def test_deepspeed_continues_from_the_rewritten_files_unless_they_are_refused(lab, name, tmp_path, capsys):
    folder, reports = saved(lab, name)
    if reason := refusal_of(CASES[name]):
        assert ckpt("convert", folder / "ours", tmp_path / "back", "--to", "deepspeed:zero1", "--allow-lossy") == 2
        assert reason in capsys.readouterr().err
        return
    for report in reports:
        torch.testing.assert_close(report["loaded"], report["saved"], rtol=0, atol=0)
        if CASES[name]["stage"]:  # otherwise it continues under ZeRO-1, which rounds its gradients differently
            torch.testing.assert_close(report["resumed"], report["continued"], rtol=0, atol=0)


@pytest.mark.parametrize("name", [name for name in CASES if "autoep" in name])
def test_transformers_computes_autoeps_logits_from_an_export(lab, name, tmp_path):
    from transformers import Qwen3MoeForCausalLM

    folder, (report, *_) = saved(lab, name)
    source = shutil.copytree(folder / "saved", tmp_path / "saved")
    (source / "config.json").write_text(report["config"])
    assert ckpt("export", source, tmp_path / "model", "--no-sync") == 0
    assert ckpt("diff", source, tmp_path / "model", "--weights-only") == 0
    model, loading = Qwen3MoeForCausalLM.from_pretrained(
        tmp_path / "model", dtype=report["logits"].dtype, output_loading_info=True, experts_implementation="eager"
    )
    assert not any(loading.values())
    torch.testing.assert_close(model(torch.arange(13)[None]).logits, report["logits"], rtol=0, atol=0.03)


@pytest.mark.parametrize("name", named(SAMPLE, 2))
def test_a_tensor_planted_in_any_file_is_converted_or_reported(lab, name, tmp_path, capsys):
    source = shutil.copytree(saved(lab, name)[0] / "saved", tmp_path / "saved")
    for file in sorted(source.glob("*/*.pt")):
        original = file.read_bytes()
        torch.save({**torch.load(file, weights_only=False), "planted": {"tensor": torch.ones(3)}}, file)
        code = ckpt("convert", source, tmp_path / file.stem, "--no-sync")
        if code == 0:
            ckpt("inspect", tmp_path / file.stem, "--tensors")
        assert code in (0, 7)
        assert "planted" in "".join(capsys.readouterr()).replace(str(tmp_path), ""), file.name
        file.write_bytes(original)
