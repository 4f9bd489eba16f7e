"""`merge`, `prune`, `verify`, `adopt` and `diff` on what transformers, PEFT, Accelerate and Lightning really save.

Results are loaded by the framework that owns them, and compared with averages computed here.
"""

import json
import math
import os
import shutil

import lightning
import peft
import pytest
import torch
import transformers
from accelerate import Accelerator
from accelerate.state import AcceleratorState
from safetensors.torch import load_file, save_file

from holdfast.ckpt.cli import main
from holdfast.ckpt.formats import open_any
from holdfast.ckpt.tensors import load
from holdfast.ckpt.universal.tools.metrics import metric_of

pytestmark = [pytest.mark.job, pytest.mark.filterwarnings("ignore::UserWarning", "ignore::FutureWarning")]
TOKENS = torch.randint(32, (16, 6), generator=torch.Generator().manual_seed(0))
ROWS = [{"input_ids": row, "labels": row} for row in TOKENS]


@pytest.fixture
def ckpt(capsys):
    """Run a verb with --json. Returns its object, or its error line if it printed none."""

    def run(*argv, code=0):
        capsys.readouterr()
        found = main([*map(str, argv), "--json"])
        out, err = capsys.readouterr()
        assert found == code, out + err
        return json.loads(out) if out else err

    return run


def llama():
    torch.manual_seed(0)
    sizes = {"hidden_size": 8, "intermediate_size": 12, "num_hidden_layers": 1, "num_attention_heads": 2}
    return transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=32, **sizes))


def lora():
    return peft.get_peft_model(llama(), peft.LoraConfig(r=2, lora_alpha=4, target_modules=["q_proj", "v_proj"]))


def trainer_of(model, folder, steps=6):
    every = {"save_steps": 2, "eval_steps": 2, "logging_steps": 2, "eval_strategy": "steps"}
    quiet = {"use_cpu": True, "report_to": [], "disable_tqdm": True}
    arguments = transformers.TrainingArguments(folder, max_steps=steps, learning_rate=0.05, **every, **quiet)
    return transformers.Trainer(model, arguments, train_dataset=ROWS, eval_dataset=ROWS[:4])


class Regression(lightning.LightningModule):
    def __init__(self, width):
        super().__init__()
        self.save_hyperparameters()
        self.net = torch.nn.Sequential(torch.nn.Linear(6, width), torch.nn.Linear(width, 1))

    def training_step(self, batch):
        loss = self.net(batch.float() / 32).sub(1).square().mean()
        self.log("train/loss.mse", loss)
        return loss

    def configure_optimizers(self):
        optimizer = torch.optim.Adam(self.parameters(), lr=0.01)
        return [optimizer], [torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.9)]


def fit(folder, epochs, **options):
    saver = lightning.pytorch.callbacks.ModelCheckpoint(folder, monitor="train/loss.mse", mode="max", save_top_k=-1)
    quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
    trainer = lightning.Trainer(max_epochs=epochs, accelerator="cpu", callbacks=[saver], **quiet)
    torch.manual_seed(0)
    trainer.fit(Regression(3), torch.utils.data.DataLoader(TOKENS, batch_size=8), **options)
    return trainer


def accelerated():
    AcceleratorState._reset_state(reset_partial_state=True)
    torch.manual_seed(0)
    accelerator, model = Accelerator(cpu=True), torch.nn.Sequential(torch.nn.Linear(6, 6), torch.nn.Linear(6, 6))
    return accelerator, *accelerator.prepare(model, torch.optim.AdamW(model.parameters(), lr=0.1))


@pytest.fixture(scope="module")
def saved(tmp_path_factory):
    """Three checkpoints of each framework."""
    root, environment = tmp_path_factory.mktemp("saved"), dict(os.environ)
    trainer_of(llama(), root / "trainer").train()
    trainer_of(lora(), root / "lora").train()
    fit(root / "lightning", 3)
    accelerator, model, optimizer = accelerated()
    for index in range(3):
        accelerator.backward(model(TOKENS.float()).square().mean())
        optimizer.step()
        accelerator.save_state(root / "accelerate" / f"checkpoint_{index}")
    yield root
    AcceleratorState._reset_state(reset_partial_state=True)
    os.environ.clear()
    os.environ.update(environment)


def series(folder):
    return sorted(path for path in folder.iterdir() if path.name.startswith(("checkpoint", "epoch")))


def copy_of(source, tmp_path, name="copy"):
    return shutil.copytree(source, tmp_path / name)


def edit_json(path, **changes):
    path.write_text(json.dumps(json.loads(path.read_text()) | changes))


def assert_average(found, states, weights):
    assert found.keys() == states[0].keys()
    for name, tensor in found.items():
        expected = sum(state[name].double() * weight for state, weight in zip(states, weights, strict=True))
        torch.testing.assert_close(tensor, (expected / sum(weights)).float(), rtol=1e-6, atol=1e-8)


# ---- merge --------------------------------------------------------------------------------------------------


def test_lora_adapters_are_merged_by_their_evaluation_loss_and_peft_loads_the_result(saved, tmp_path, ckpt):
    sources = series(saved / "lora")
    how = ["--weights", "loss-exp", "--penalty", 2, "--metric", "eval_loss", "--to", "hf"]
    result = ckpt("merge", *sources, "--out", tmp_path / "out", *how)
    history = json.loads((sources[-1] / "trainer_state.json").read_text())["log_history"]
    losses = [entry["eval_loss"] for entry in history if "eval_loss" in entry]
    weights = [math.exp(-2 * (loss - min(losses)) / (max(losses) - min(losses))) for loss in losses]
    model = peft.PeftModel.from_pretrained(llama(), tmp_path / "out")
    adapters = [load_file(source / "adapter_model.safetensors") for source in sources]
    assert_average(peft.get_peft_model_state_dict(model), adapters, weights)
    assert not torch.equal(model(TOKENS).logits, llama()(TOKENS).logits)
    assert not result["losses"]
    assert sorted(os.listdir(tmp_path / "out")) == ["README.md", "adapter_config.json", "adapter_model.safetensors"]


@pytest.mark.parametrize(
    ("change", "code"),
    [
        ({"lora_alpha": 8}, 4),
        ({"use_rslora": True}, 4),
        ({"alpha_pattern": {"q_proj": 1}}, 4),
        ({"base_model_name_or_path": "another/model"}, 7),
        ({"target_modules": ["v_proj", "q_proj"], "peft_version": "0.1", "added_later": None}, 0),
        ({"target_modules": ["q_proj", "v_proj"], "inference_mode": False}, 0),
    ],
)
def test_adapters_are_merged_only_if_their_configurations_mean_the_same(saved, tmp_path, ckpt, change, code):
    first, second = series(saved / "lora")[:2]
    second = copy_of(second, tmp_path)
    edit_json(second / "adapter_config.json", **change)
    argv = ["merge", first, second, "--out", tmp_path / "out", "--to", "peft"]
    said = ckpt(*argv, code=code)
    assert (tmp_path / "out").exists() == (code == 0)
    if code:
        assert next(iter(change)) in said
        ckpt(*argv, "--allow-lossy", code=0 if code == 7 else code)


def test_trainer_folders_are_merged_by_step_into_a_model_that_transformers_loads(saved, tmp_path, ckpt):
    sources = series(saved / "trainer")
    ckpt("merge", *reversed(sources), "--out", tmp_path / "out", "--to", "source", "--weights", "step-power")
    model = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "out")
    assert_average(model.state_dict(), [load_file(source / "model.safetensors") for source in sources], [2, 4, 6])
    assert sorted(os.listdir(tmp_path / "out")) == ["config.json", "generation_config.json", "model.safetensors"]


@pytest.mark.parametrize(("name", "make"), [("trainer", llama), ("lora", lora)])
def test_a_trainer_resumes_from_a_merge_with_averaged_moments(saved, tmp_path, ckpt, name, make):
    sources = series(saved / name)[:2]
    ckpt("merge", *sources, "--out", tmp_path / "out", "--to", "source", "--moments", "average")
    *states, merged = (torch.load(folder / "optimizer.pt")["state"] for folder in (*sources, tmp_path / "out"))
    *moments, found = ({index: one["exp_avg"] for index, one in state.items()} for state in (*states, merged))
    assert_average(found, moments, [1, 1])
    trainer = trainer_of(make(), tmp_path / "resumed", steps=5)
    trainer.train(resume_from_checkpoint=str(tmp_path / "out"))
    assert {int(state["step"]) for state in trainer.optimizer.state.values()} == {5}


def test_lightning_files_are_merged_by_their_monitored_metric(saved, tmp_path, ckpt):
    sources = series(saved / "lightning")
    how = ["--weights", "loss-power", "--metric", "train/loss.mse", "--to", "source"]
    ckpt("merge", *sources, "--out", tmp_path / "out.ckpt", *how)
    files = [torch.load(source) for source in sources]
    weights = [1 / float(next(iter(file["callbacks"].values()))["current_score"]) for file in files]
    found = Regression.load_from_checkpoint(tmp_path / "out.ckpt")
    assert_average(found.state_dict(), [file["state_dict"] for file in files], weights)
    ckpt("merge", *sources, "--out", tmp_path / "all.ckpt", "--to", "source", "--moments", "average")
    resumed = fit(tmp_path / "resumed", 4, ckpt_path=tmp_path / "all.ckpt")
    assert {int(state["step"]) for state in resumed.optimizers[0].state.values()} == {8}


def test_accelerate_loads_a_merge_of_its_folders(saved, tmp_path, ckpt):
    sources = series(saved / "accelerate")
    how = ["--weights", "last-k", "--k", 2, "--moments", "average", "--to", "source"]
    ckpt("merge", *sources, "--out", tmp_path / "out", *how)
    accelerator, model, optimizer = accelerated()
    accelerator.load_state(tmp_path / "out")
    assert_average(model.state_dict(), [load_file(source / "model.safetensors") for source in sources], [0, 1, 1])
    assert {int(state["step"]) for state in optimizer.state.values()} == {3}


def test_a_merge_takes_companion_files_from_the_newest_and_names_what_differs(saved, tmp_path, ckpt):
    old, new = (copy_of(source, tmp_path, source.name) for source in series(saved / "trainer")[:2])
    for folder in (old, new):
        (folder / "vocab.txt").write_text(folder.name)
    (old / "LICENSE").write_text("only here")
    edit_json(old / "config.json", rms_norm_eps=0.5)
    for index, order in enumerate(([old, new], [new, old])):
        notes = ckpt("merge", *order, "--out", tmp_path / str(index), "--to", "hf", "--allow-lossy")["notes"]
        assert any("rms_norm_eps, vocab.txt" in note for note in notes)
        assert [(tmp_path / str(index) / name).read_text() for name in ("vocab.txt", "LICENSE")] == [
            new.name,
            "only here",
        ]
        assert json.loads((tmp_path / str(index) / "config.json").read_text())["rms_norm_eps"] != 0.5
    torch.save({"w": torch.ones(2)}, old / "projector.pt")
    assert "projector.pt" in ckpt("merge", old, new, "--out", tmp_path / "out", "--to", "hf", code=7)


def test_a_metric_of_an_earlier_step_is_not_taken_for_the_checkpoints_own(saved, tmp_path, ckpt):
    first, second = series(saved / "trainer")[:2]
    second = copy_of(second, tmp_path)
    edit_json(second / "trainer_state.json", global_step=5)
    how = ["--out", tmp_path / "out", "--weights", "loss-exp", "--metric", "eval_loss"]
    assert "last_logged.eval_loss" in ckpt("merge", first, second, *how, code=2)


@pytest.mark.parametrize(
    ("monitoring", "folder", "scores"),
    [
        ({}, "all", [0.25, None, 0.125]),
        ({"filename": "{epoch}"}, "all", [None, None, None]),
        ({"filename": "{epoch}", "save_top_k": -1}, "best", [0.25, 2.0, 0.125]),
        ({"every_n_train_steps": 1, "save_top_k": -1}, "all", [None, None, None]),
    ],
)
def test_a_lightning_file_has_only_the_score_of_its_own_step(tmp_path, monitoring, folder, scores):
    class Validated(Regression):
        def validation_step(self, batch):
            self.log("val_loss", [0.25, 2.0, 0.125][self.current_epoch])

    saver = lightning.pytorch.callbacks.ModelCheckpoint
    savers = [
        saver(tmp_path / "best", monitor="val_loss", **monitoring),
        saver(tmp_path / "all", "{epoch}", save_top_k=-1),
    ]
    quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
    loader = torch.utils.data.DataLoader(TOKENS, batch_size=16)
    lightning.Trainer(max_epochs=3, accelerator="cpu", callbacks=savers, **quiet).fit(Validated(3), loader, loader)
    assert [metric_of(open_any(path), "val_loss") for path in series(tmp_path / folder)] == scores


# ---- prune --------------------------------------------------------------------------------------------------


def test_a_pruned_trainer_folder_loads_and_has_only_what_was_kept(saved, tmp_path, ckpt):
    source = series(saved / "trainer")[0]
    ckpt("prune", source, tmp_path / "out", "--to", "source", "--drop", "optimizer,rng")
    assert set(os.listdir(source)) - set(os.listdir(tmp_path / "out")) == {"optimizer.pt", "rng_state.pth"}
    model = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "out")
    assert_average(model.state_dict(), [load_file(source / "model.safetensors")], [1])


def test_a_pruned_lightning_file_loads_and_has_no_optimizer(saved, tmp_path, ckpt):
    source = series(saved / "lightning")[0]
    ckpt("prune", source, tmp_path / "out.ckpt", "--to", "source")
    assert "optimizer_states" not in torch.load(tmp_path / "out.ckpt")
    found = Regression.load_from_checkpoint(tmp_path / "out.ckpt")
    assert_average(found.state_dict(), [torch.load(source)["state_dict"]], [1])


def test_a_damaged_optimizer_can_be_pruned_away(saved, tmp_path, ckpt):
    folder = copy_of(series(saved / "trainer")[0], tmp_path)
    os.truncate(folder / "optimizer.pt", 100)
    assert "optimizer.pt" in ckpt("prune", folder, tmp_path / "out", "--to", "source", "--drop", "rng", code=1)
    ckpt("prune", folder, tmp_path / "out", "--to", "source")
    assert set(os.listdir(folder)) - set(os.listdir(tmp_path / "out")) == {"optimizer.pt"}


def test_optimizers_that_match_no_parameter_are_pruned_too(tmp_path, ckpt):
    stray = torch.nn.Linear(5, 7)
    optimizer = torch.optim.Adam(stray.parameters())
    stray(torch.ones(5)).sum().backward()
    optimizer.step()
    value = {"model": {"w": torch.ones(2)}, "extras": {"critics": [optimizer.state_dict()], "epoch": 3}}
    torch.save(value, tmp_path / "in.pt")
    ckpt("prune", tmp_path / "in.pt", tmp_path / "out.pt", "--to", "source")
    assert torch.load(tmp_path / "out.pt")["extras"] == {"critics": [], "epoch": 3}


@pytest.mark.parametrize("name", ["trainer", "lora", "accelerate", "lightning"])
def test_old_checkpoints_of_a_framework_are_removed(saved, tmp_path, ckpt, name):
    run = copy_of(saved / name, tmp_path)
    first, second, third = (path.name for path in series(run))
    ckpt("adopt", run / second)
    removed = [second] if name == "lightning" else [first, second]  # its callback records the first one as the best
    before = set(os.listdir(run))
    assert ckpt("prune", run, "--keep-last", 1, "--dry-run")["removed"] == removed
    assert set(os.listdir(run)) == before
    assert third in ckpt("prune", run, "--keep-last", 1)["kept"]
    assert before - set(os.listdir(run)) == {*removed, f"{second}.holdfast"}


def test_the_best_by_a_metric_stays(saved, tmp_path, ckpt):
    run = copy_of(saved / "trainer", tmp_path)
    best = ["--keep-best", 1, "--metric", "learning_rate", "--best", "max"]
    assert ckpt("prune", run, "--keep-last", 1, *best)["kept"] == ["checkpoint-2", "checkpoint-6"]


@pytest.mark.parametrize("unwritten", ["trainer_state.json", "rng_state.pth", "optimizer.pt"])
def test_an_unfinished_checkpoint_does_not_displace_the_last_one_that_resumes(saved, tmp_path, ckpt, unwritten):
    run = copy_of(saved / "trainer", tmp_path)
    (run / "checkpoint-6" / unwritten).unlink()
    found = ckpt("prune", run, "--keep-last", 1)
    assert (found["removed"], found["untouched"]) == (["checkpoint-2"], ["checkpoint-6"])


def test_referenced_and_specially_named_checkpoints_stay(saved, tmp_path, ckpt):
    run = copy_of(saved / "trainer", tmp_path)
    for name in ("final", "backup-1", "checkpoint-1"):
        shutil.copytree(run / "checkpoint-2", run / name)
    shutil.copytree(run / "checkpoint-2", run / "backup-0")
    (run / "backup-0" / "checkpoint-9").mkdir()
    (run / "keep").symlink_to("checkpoint-4")
    edit_json(run / "checkpoint-6" / "trainer_state.json", best_model_checkpoint="elsewhere/checkpoint-2")
    found = ckpt("prune", run, "--keep-last", 1)
    assert (found["removed"], found["untouched"]) == (["checkpoint-1"], ["backup-0", "final"])


def test_pruning_a_holdfast_run_reports_and_keeps_a_frameworks_folders(saved, tmp_path, ckpt):
    run = copy_of(saved / "trainer", tmp_path)
    for step in (2, 4):
        ckpt("convert", run / f"checkpoint-{step}", run / f"step-{step}")
    found = ckpt("prune", run, "--keep-last", 1)
    assert (found["removed"], found["untouched"]) == (["step-2"], ["checkpoint-2", "checkpoint-4", "checkpoint-6"])


# ---- verify, adopt, repair, diff ----------------------------------------------------------------------------


def unchecked(result):
    return {entry["file"] for entry in result["unchecked"]}


def test_verify_names_the_files_that_it_has_no_digests_for(saved, tmp_path, ckpt, capsys):
    folder = copy_of(series(saved / "trainer")[0], tmp_path)
    (folder / "gone").symlink_to("nowhere")
    expected = set(os.listdir(folder)) - {"model.safetensors", "optimizer.pt", "config.json"}
    assert expected <= unchecked(ckpt("verify", folder)) <= expected | {"config.json"}
    main(["verify", str(folder)])
    printed = capsys.readouterr().out
    assert all(name in printed for name in expected)


@pytest.mark.parametrize("name", ["optimizer.pt", "scheduler.pt", "rng_state.pth", "trainer_state.json"])
def test_a_truncated_file_is_found_without_digests_and_is_not_adopted(saved, tmp_path, ckpt, name):
    folder = copy_of(series(saved / "trainer")[0], tmp_path)
    os.truncate(folder / name, (folder / name).stat().st_size // 2)
    assert name in str(ckpt("verify", folder, code=1))
    assert name in ckpt("adopt", folder, "--digest", code=1)


@pytest.mark.parametrize("name", ["lora", "accelerate"])
def test_adopting_covers_every_file_and_repair_restores_each(saved, tmp_path, ckpt, name):
    source = series(saved / name)[0]
    folder = copy_of(source, tmp_path)
    assert ckpt("adopt", folder, "--digest")["files"] == sorted(os.listdir(folder))
    for path in folder.iterdir():
        data = bytearray(path.read_bytes())
        data[len(data) // 2] ^= 1
        path.write_bytes(data)
        assert {finding["file"] for finding in ckpt("verify", folder, code=1)["findings"]} == {path.name}
        assert ckpt("repair", folder, "--from", source)["ok"]
    assert ckpt("verify", folder)["proven"]
    (folder / "later.txt").write_text("added after adopting")
    found = ckpt("verify", folder)
    assert (found["proven"], unchecked(found)) == (False, {"later.txt"})


def test_copied_files_in_our_format_are_verified(saved, tmp_path, ckpt):
    folder = copy_of(series(saved / "trainer")[0], tmp_path)
    (folder / "head").mkdir()
    save_file({"w": torch.ones(2)}, folder / "head" / "model.safetensors")
    ckpt("convert", folder, tmp_path / "ours")
    assert ckpt("verify", tmp_path / "ours")["proven"]
    copied = next((tmp_path / "ours").rglob("training_args.bin"))
    copied.write_bytes(copied.read_bytes()[::-1])
    assert "training_args.bin" in ckpt("verify", tmp_path / "ours", code=1)["findings"][0]["file"]


def test_diff_compares_every_file_or_names_it(saved, tmp_path, ckpt):
    source = series(saved / "trainer")[0]
    ckpt("convert", source, tmp_path / "ours")
    assert unchecked(ckpt("diff", source, tmp_path / "ours")) == set()
    folder = copy_of(source, tmp_path)
    shutil.copy(series(saved / "trainer")[1] / "rng_state.pth", folder / "extra.pth")
    (folder / "generation_config.json").write_text("{}")
    lines = ["file extra.pth: only in b", "file generation_config.json: the bytes differ"]
    assert ckpt("diff", source, folder, code=1)["other"] == lines
    common = ckpt("diff", source, folder, "--common", code=1)
    assert (common["other"], unchecked(common)) == (lines[1:], {"extra.pth"})
    assert unchecked(ckpt("diff", source, folder, "--weights-only")) == set(os.listdir(folder)) - {"model.safetensors"}


def test_diff_of_weights_ignores_the_other_files_of_a_checkpoint_in_a_subfolder(tmp_path, ckpt):
    for run in ("a", "b"):
        (tmp_path / run / "checkpoint-5").mkdir(parents=True)
        (tmp_path / run / "config.json").write_text("{}")
        for folder in (tmp_path / run, tmp_path / run / "checkpoint-5"):
            save_file({"w": torch.ones(2)}, folder / "model.safetensors")
        for name in ("training_args.bin", "trainer_state.json", "optimizer.pt"):
            (tmp_path / run / "checkpoint-5" / name).write_text(run)
    assert "checkpoint-5/optimizer.pt" in unchecked(ckpt("diff", tmp_path / "a", tmp_path / "b", "--weights-only"))
    save_file({"w": torch.zeros(2)}, tmp_path / "b" / "checkpoint-5" / "model.safetensors")
    found = ckpt("diff", tmp_path / "a", tmp_path / "b", "--weights-only", code=1)
    assert found["other"] == ["file checkpoint-5/model.safetensors: the bytes differ"]


@pytest.mark.parametrize("target", ["hf", "torch", "dcp:dp=2", "deepspeed:zero2,dp=2", "deepspeed:zero3,dp=2"])
def test_the_weights_of_any_conversion_equal_those_of_its_source(saved, tmp_path, ckpt, target):
    source = series(saved / "lightning")[0]
    ckpt("convert", source, tmp_path / "out", "--to", target, "--allow-lossy")
    assert ckpt("diff", source, tmp_path / "out", "--weights-only")["counts"] == {"same": len(load(source))}


def test_diff_ignores_the_order_of_pefts_target_modules(saved, tmp_path, ckpt):
    copies = [copy_of(series(saved / "lora")[0], tmp_path, name) for name in "abc"]
    for copy, modules in zip(copies, (["q_proj", "v_proj"], ["v_proj", "q_proj"], ["q_proj"]), strict=True):
        edit_json(copy / "adapter_config.json", target_modules=modules)
    assert ckpt("diff", copies[0], copies[1])["same"]
    assert "target_modules" in ckpt("diff", copies[0], copies[2], code=1)["other"][0]
