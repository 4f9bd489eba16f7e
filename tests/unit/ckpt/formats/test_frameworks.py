"""Checkpoints that transformers, Accelerate, Lightning and PEFT really saved, converted and loaded there again."""

import argparse
import json
import shutil

import numpy as np
import pytest
import torch
from torch import nn

from holdfast.ckpt import tensors
from holdfast.ckpt.cli import main
from holdfast.ckpt.formats import open_any
from holdfast.ckpt.formats.frameworks.parameter_order import MODULE_ORDER, by_name, by_position, infer_owners
from holdfast.ckpt.universal.model import TensorState
from holdfast.ckpt.universal.write.writer import Details, Writer
from holdfast.runtime.base.state.model_configs import configs_of

pytestmark = pytest.mark.job

SIZES = {"vocab_size": 32, "hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 2, "num_attention_heads": 2}


def ckpt(*words):
    return main([str(word) for word in words])


def round_trip(source, folder, to, name="back"):
    """Convert to Holdfast's format and back, without --allow-lossy."""
    assert ckpt("convert", source, folder / "universal", "--no-sync") == 0
    assert ckpt("convert", folder / "universal", folder / name, "--to", to, "--no-sync") == 0
    return folder / name


def assert_same(found, expected):
    if isinstance(expected, dict):
        assert found.keys() == expected.keys()
        for key in expected:
            assert_same(found[key], expected[key])
    elif isinstance(expected, (list, tuple)):
        assert (type(found), len(found)) == (type(expected), len(expected))
        for one, other in zip(found, expected, strict=True):
            assert_same(one, other)
    elif isinstance(expected, torch.Tensor):
        assert found.dtype == expected.dtype
        assert torch.equal(found, expected)
    elif isinstance(expected, np.ndarray):
        assert np.array_equal(found, expected)
    else:
        assert (type(found), found) == (type(expected), expected)


# ---- transformers and PEFT ---------------------------------------------------------------------------------------


def language_model(kind):
    import peft
    import transformers

    torch.manual_seed(0)
    if kind == "opt":  # not in the table of architectures, and its projections are registered as k, v, q
        return transformers.OPTForCausalLM(transformers.OPTConfig(**SIZES, ffn_dim=16, max_position_embeddings=16))
    config = transformers.LlamaConfig(**SIZES, attention_dropout=0.2, tie_word_embeddings=True)
    model = transformers.LlamaForCausalLM(config)
    adapter = peft.LoraConfig(r=2, lora_dropout=0.2, target_modules=["q_proj", "v_proj"], task_type="CAUSAL_LM")
    return peft.get_peft_model(model, adapter) if kind == "lora" else model


def train(kind, folder, resume=None, **more):
    import transformers

    rows = torch.randint(3, 32, (16, 6), generator=torch.Generator().manual_seed(1))
    data = [{"input_ids": row, "labels": row} for row in rows]
    arguments = transformers.TrainingArguments(
        str(folder),
        **{"max_steps": 5, "save_steps": 2, "logging_steps": 1, "eval_strategy": "steps", "eval_steps": 2},
        **{"per_device_train_batch_size": 2, "learning_rate": 0.01, "weight_decay": 0.1},
        **{"use_cpu": True, "report_to": [], "disable_tqdm": True},
        **more,
    )
    trainer = transformers.Trainer(language_model(kind), arguments, train_dataset=data, eval_dataset=data[:2])
    trainer.train(resume_from_checkpoint=resume and str(resume))
    return trainer


def losses(trainer):
    return [entry["loss"] for entry in trainer.state.log_history if "loss" in entry]


@pytest.fixture(scope="module")
def runs(tmp_path_factory):
    folder, found = tmp_path_factory.mktemp("runs"), {}

    def run(kind):
        if kind not in found:
            found[kind] = train(kind, folder / kind)
        return found[kind], folder / kind / "checkpoint-4", folder / kind / "checkpoint-2"

    return run


def optimizer_order(trainer):
    names = {id(parameter): name for name, parameter in trainer.model.named_parameters()}
    return [names[id(parameter)] for group in trainer.optimizer.param_groups for parameter in group["params"]]


def moments_by_name(trainer, checkpoint):
    states = torch.load(checkpoint / "optimizer.pt")["state"]
    return {name: states[index]["exp_avg"] for index, name in enumerate(optimizer_order(trainer))}


@pytest.mark.slow("imports transformers and PEFT")
@pytest.mark.parametrize("kind", ["llama", "opt", "lora"])
def test_trainer_resumes_from_a_converted_checkpoint_with_the_same_losses(kind, runs, tmp_path):
    unbroken, _, source = runs(kind)
    back = round_trip(source, tmp_path, "trainer", "checkpoint-2")
    assert sorted(path.name for path in back.iterdir()) == sorted(path.name for path in source.iterdir())
    assert_same(torch.load(back / "optimizer.pt"), torch.load(source / "optimizer.pt"))
    resumed = train(kind, tmp_path / "resumed", back)
    assert len(losses(resumed)) == 5
    assert losses(resumed) == losses(unbroken)
    assert_same(resumed.model.state_dict(), unbroken.model.state_dict())


def test_an_optimizer_with_factored_states_and_integer_steps_comes_back_unchanged(tmp_path):
    train("llama", tmp_path / "run", optim="adafactor")
    source = tmp_path / "run" / "checkpoint-2"
    assert_same(
        torch.load(round_trip(source, tmp_path, "trainer") / "optimizer.pt"), torch.load(source / "optimizer.pt")
    )


def test_step_and_metrics_of_a_trainer_checkpoint_are_in_the_metadata(runs):
    trainer, source, _ = runs("llama")
    evaluated = [entry["eval_loss"] for entry in trainer.state.log_history if "eval_loss" in entry]
    found = open_any(source).metadata
    assert [found["trainer"][key] for key in ("step", "loss", "eval_loss")] == [4, losses(trainer)[3], evaluated[1]]
    assert found["scheduler"]["last_epoch"] == 4


def test_a_trainer_checkpoint_reshards_with_each_moment_at_its_parameter_and_comes_back(runs, tmp_path):
    trainer, source, _ = runs("llama")
    assert (
        ckpt("reshard", source, tmp_path / "fsdp", "--to", "fsdp2:dp=2", "--no-sync", "--param-names=model-order") == 0
    )
    assert_same(tensors.load(tmp_path / "fsdp", state="exp_avg"), moments_by_name(trainer, source))
    assert ckpt("convert", tmp_path / "fsdp", tmp_path / "back", "--to", "trainer", "--no-sync") == 0
    assert_same(torch.load(tmp_path / "back" / "optimizer.pt"), torch.load(source / "optimizer.pt"))
    assert (tmp_path / "back" / "rng_state.pth").read_bytes() == (source / "rng_state.pth").read_bytes()


@pytest.mark.parametrize("kind", ["opt", "lora"])
def test_optimizer_states_with_unknown_owners_need_names_to_be_resharded(kind, runs, tmp_path, capsys):
    trainer, source, _ = runs(kind)
    command = ("reshard", source, tmp_path / "fsdp", "--to", "fsdp2:dp=2", "--no-sync")
    assert ckpt(*command) == 7
    assert "--param-names" in capsys.readouterr().err
    names = tmp_path / "names.txt"
    for wrong in (optimizer_order(trainer)[1:], optimizer_order(trainer)[::-1]):
        names.write_text("\n".join(wrong))
        assert ckpt(*command, "--param-names", names) == 4
    names.write_text("\n".join(optimizer_order(trainer)))
    assert ckpt(*command, "--param-names", names) == 0
    expected = {name.replace(".default", ""): value for name, value in moments_by_name(trainer, source).items()}
    assert_same(tensors.load(tmp_path / "fsdp", state="exp_avg"), expected)


def test_a_mapping_renames_the_weights_and_leaves_numbered_moments_alone(runs, tmp_path):
    _, source, _ = runs("lora")
    rule = '[layout]\nname = "m"\n[[rule]]\nmatch = "base_model.*"\nto = "other.*"\n'
    (tmp_path / "m.toml").write_text(rule)
    assert ckpt("convert", source, tmp_path / "out", "--to", "trainer", "--layout", tmp_path / "m.toml") == 0
    assert all(name.startswith("other.") for name in tensors.load(tmp_path / "out"))
    assert_same(torch.load(tmp_path / "out" / "optimizer.pt"), torch.load(source / "optimizer.pt"))


def test_an_export_loads_in_transformers_in_its_new_type_and_names_what_it_leaves(runs, tmp_path, capsys):
    import transformers

    _, source, _ = runs("llama")
    assert ckpt("export", source, tmp_path / "out", "--dtype", "bf16", "--allow-lossy", "--no-sync") == 0
    said = capsys.readouterr().out
    assert all(word in said for word in ("exp_avg", "scheduler.pt", "rng_state.pth", "trainer_state.json"))
    model, report = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "out", output_loading_info=True)
    assert (model.dtype, any(report.values())) == (torch.bfloat16, False)
    assert (tmp_path / "out" / "generation_config.json").is_file()


def test_an_exported_adapter_loads_in_peft(runs, tmp_path):
    import peft

    _, source, _ = runs("lora")
    assert ckpt("export", source, tmp_path / "out", "--no-sync") == 0
    again = round_trip(tmp_path / "out", tmp_path, "peft")
    found, expected = (peft.PeftModel.from_pretrained(language_model("llama"), one) for one in (again, source))
    assert_same(found.state_dict(), expected.state_dict())
    assert any(value.any() for name, value in found.state_dict().items() if "lora_B" in name)


def save_whole(model, path, metadata):
    """Save the model as a Holdfast job does, with every tensor under the model's own name."""
    state = model.state_dict()
    with Writer(path) as writer:
        writer.begin(TensorState(name, "weight", "F32", tuple(value.shape)) for name, value in state.items())
        for name, value in state.items():
            writer.put(name, "weight", value.numpy().tobytes())
        writer.commit(Details(metadata=metadata))


@pytest.mark.parametrize(
    ("adapter", "options"),
    [("default", {"use_dora": True}), ("style", {"modules_to_save": ["norm"]}), ("default", None)],
)
def test_the_checkpoint_of_a_whole_peft_model_exports_what_peft_itself_saves(adapter, options, tmp_path, capsys):
    import peft

    targets = {"target_modules": ["q_proj", "up_proj"]}
    if options is None:
        config = peft.IA3Config(**targets, feedforward_modules=["up_proj"], init_ia3_weights=False)
    else:
        config = peft.LoraConfig(r=2, **targets, init_lora_weights=False, **options)
    model = peft.get_peft_model(language_model("llama"), config, adapter_name=adapter)
    save_whole(model, tmp_path / "job", {"model_config": json.loads(configs_of(model)["config"])})
    assert ckpt("export", tmp_path / "job", tmp_path / "out") == 0
    assert "base model is left out" in capsys.readouterr().out
    assert_same(tensors.load(tmp_path / "out"), peft.get_peft_model_state_dict(model, adapter_name=adapter))
    loaded = peft.PeftModel.from_pretrained(language_model("llama"), tmp_path / "out")
    tokens = torch.arange(6)[None]
    assert torch.equal(loaded.eval()(tokens).logits, model.eval()(tokens).logits)


def test_a_complete_peft_model_without_its_config_reports_what_is_missing(tmp_path, capsys):
    save_whole(language_model("lora"), tmp_path / "job", {})
    assert ckpt("convert", tmp_path / "job", tmp_path / "adapter", "--to", "peft") == 2
    assert "adapter_config.json" in capsys.readouterr().err
    assert ckpt("export", tmp_path / "job", tmp_path / "out") == 0
    assert "adapter_config.json" in capsys.readouterr().err


@pytest.mark.parametrize("damage", [lambda data: data[:200], lambda data: b""])
def test_a_damaged_optimizer_file_is_an_error_that_names_it(damage, runs, tmp_path, capsys):
    source = shutil.copytree(runs("llama")[1], tmp_path / "source")
    (source / "optimizer.pt").write_bytes(damage((source / "optimizer.pt").read_bytes()))
    assert ckpt("convert", source, tmp_path / "out") == 1
    assert "optimizer.pt" in capsys.readouterr().err
    assert not (tmp_path / "out").exists()
    assert ckpt("export", source, tmp_path / "out", "--allow-lossy", "--no-sync") == 0
    assert "optimizer.pt (damaged)" in capsys.readouterr().out
    assert_same(tensors.load(tmp_path / "out"), tensors.load(source))


@pytest.mark.parametrize("model_type", MODULE_ORDER)
def test_the_table_of_architectures_gives_the_order_of_transformers(model_type):
    import transformers

    config = transformers.AutoConfig.for_model(model_type, num_hidden_layers=11)
    auto = (
        transformers.AutoModelForSequenceClassification if model_type == "bert" else transformers.AutoModelForCausalLM
    )
    with torch.device("meta"):
        model = auto.from_config(config)
    shapes = {name: tuple(parameter.shape) for name, parameter in model.named_parameters()}
    decayed = set(transformers.Trainer.get_decay_parameter_names(None, model))
    groups = [[name for name in shapes if (name in decayed) == decay] for decay in (True, False)]
    wanted = [[shapes[name] for name in group] for group in groups]
    found = infer_owners(dict(sorted(shapes.items())), wanted, by_name(model_type), by_decay=True)
    assert found == ([*groups[0], *groups[1]], True)


def test_owners_are_not_inferred_where_the_order_is_unknown_or_visibly_different():
    shapes = {"a.weight": (2, 2), "b.weight": (2, 2), "c.weight": (3,)}
    assert infer_owners(shapes, [[(2, 2), (2, 2), (3,)]], by_name()) is None
    assert infer_owners(shapes, [[(3,), (2, 2), (2, 2)]], by_position([*shapes])) is None
    assert infer_owners(shapes, [[(2, 2)], [(2, 2), (3,)]], by_position([*shapes])) is None
    assert infer_owners(shapes, [[(2, 2), (3,)]], by_position([*shapes])) is None
    assert infer_owners(shapes, [[(3,)]], by_name()) == (["c.weight"], False)


# ---- Accelerate --------------------------------------------------------------------------------------------------


def network(width=3):
    return nn.Sequential(nn.Linear(3, width), nn.BatchNorm1d(width), nn.Dropout(0.3), nn.Linear(width, 1))


class Counter:
    steps = 0

    def state_dict(self):
        return {"steps": self.steps}

    def load_state_dict(self, state):
        self.steps = state["steps"]


def accelerated(seed, widths):
    """An accelerator with two models, optimizers and schedulers, and a function that trains one step."""
    import accelerate

    torch.manual_seed(seed)
    accelerator, counter = accelerate.Accelerator(cpu=True), Counter()
    models = [network(width) for width in widths]
    optimizers = [torch.optim.AdamW(models[0].parameters(), 0.1), torch.optim.SGD(models[1].parameters(), 0.1, 0.9)]
    schedulers = [torch.optim.lr_scheduler.MultiStepLR(optimizer, [3, 4]) for optimizer in optimizers]
    accelerator.prepare(*models, *optimizers, *schedulers)
    accelerator.register_for_checkpointing(counter)

    def step():
        counter.steps += 1
        loss = sum((model(torch.randn(4, 3)) - counter.steps).square().mean() for model in models)
        accelerator.backward(loss)
        for optimizer, scheduler in zip(optimizers, schedulers, strict=True):
            optimizer.step()
            optimizer.zero_grad()
            scheduler.step()
        return loss.item()

    return accelerator, step


@pytest.mark.parametrize(("safe", "widths"), [(True, (3, 3)), (False, (3, 3)), (True, (4, 5))])
def test_accelerate_resumes_several_models_and_optimizers_with_the_same_losses(safe, widths, tmp_path):
    accelerator, step = accelerated(0, widths)
    step(), step()
    accelerator.save_state(tmp_path / "state", safe_serialization=safe)
    expected = [step() for _ in range(4)]
    back = round_trip(tmp_path / "state", tmp_path, "accelerate")
    accelerator, step = accelerated(1, widths)
    accelerator.load_state(back)
    assert [step() for _ in range(4)] == expected


def test_a_gap_in_accelerates_models_is_an_error(tmp_path, capsys):
    accelerator, _ = accelerated(0, (3, 3))
    accelerator.save_state(tmp_path)
    (tmp_path / "model_1.safetensors").rename(tmp_path / "model_2.safetensors")
    assert ckpt("inspect", tmp_path) == 3
    assert "model_1.safetensors" in capsys.readouterr().err


# ---- Lightning ---------------------------------------------------------------------------------------------------


def lightning_module(two_optimizers):
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self, width=4, extra=None):
            super().__init__()
            self.save_hyperparameters()
            self.first, self.second = nn.Linear(3, width), nn.Sequential(nn.Linear(width, width), nn.Linear(width, 1))
            self.automatic_optimization, self.losses = not two_optimizers, []

        def training_step(self, batch):
            loss = self.second(self.first(batch).tanh()).square().mean()
            self.log("train/loss", loss)
            self.losses.append(loss.item())
            if two_optimizers:
                self.manual_backward(loss)
                for optimizer, scheduler in zip(self.optimizers(), self.lr_schedulers(), strict=True):
                    optimizer.step()
                    optimizer.zero_grad()
                    scheduler.step()
            return loss

        def configure_optimizers(self):
            parts = (self.first, self.second) if two_optimizers else (self,)
            optimizers = [torch.optim.Adam(part.parameters(), 0.05) for part in parts]
            return optimizers, [torch.optim.lr_scheduler.StepLR(optimizer, 2, 0.5) for optimizer in optimizers]

    return Module


def fit(module, folder, resume=None):
    import lightning

    saving = lightning.pytorch.callbacks.ModelCheckpoint(folder, "{epoch}", monitor="train/loss", save_top_k=-1)
    quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
    data = torch.utils.data.DataLoader(torch.arange(24.0).view(8, 3).sin(), 4)
    trainer = lightning.Trainer(max_epochs=3, accelerator="cpu", callbacks=[saving], **quiet)
    trainer.fit(module, data, ckpt_path=resume)
    return module.losses


@pytest.mark.filterwarnings("ignore::UserWarning")
@pytest.mark.parametrize(("two_optimizers", "to"), [(False, "lightning"), (True, "torch")])
def test_lightning_resumes_from_a_converted_file_with_the_same_losses(two_optimizers, to, tmp_path):
    module = lightning_module(two_optimizers)
    expected, source = fit(module(5), tmp_path / "run"), tmp_path / "run" / "epoch=0.ckpt"
    back = round_trip(source, tmp_path, to, "back.ckpt")
    assert_same(torch.load(back), torch.load(source))
    assert fit(module(5), tmp_path / "resumed", back) == expected[2:]
    assert module.load_from_checkpoint(back).hparams.width == 5
    progress = open_any(source).metadata["trainer"]
    assert (progress["train/loss"], progress["step"]) == (expected[1], torch.load(source)["global_step"])
    moments = [state["exp_avg"] for one in torch.load(source)["optimizer_states"] for state in one["state"].values()]
    assert (
        ckpt("reshard", source, tmp_path / "fsdp", "--to", "fsdp2:dp=2", "--no-sync", "--param-names=model-order") == 0
    )
    names = [name for name, _ in module(5).named_parameters()]
    assert_same(tensors.load(tmp_path / "fsdp", state="exp_avg"), dict(zip(names, moments, strict=True)))


def lightning_file(path, **hyper):
    value = {"state_dict": {"w": torch.ones(2)}, "pytorch-lightning_version": "2.1.0", "epoch": 0, "global_step": 0}
    torch.save({**value, "hyper_parameters": hyper}, path)


def test_hyper_parameters_that_only_hold_data_come_back_as_their_classes(tmp_path):
    from lightning.fabric.utilities.data import AttributeDict

    hyper = {"args": argparse.Namespace(size=(1, 2)), "rate": np.float64(0.5), "mean": np.arange(6.0).reshape(2, 3)}
    lightning_file(tmp_path / "a.ckpt", **hyper, dtype=torch.bfloat16, more=AttributeDict(depth=2))
    back = round_trip(tmp_path / "a.ckpt", tmp_path, "lightning")
    assert_same(*(torch.load(path, weights_only=False) for path in (back, tmp_path / "a.ckpt")))


def test_other_objects_among_the_hyper_parameters_are_a_loss_that_is_named(tmp_path, capsys):
    lightning_file(tmp_path / "a.ckpt", args=argparse.Namespace(activation=nn.GELU))
    assert ckpt("convert", tmp_path / "a.ckpt", tmp_path / "b.ckpt", "--to", "lightning") == 7
    assert "GELU" in capsys.readouterr().err
