"""--protect tells a loop that it cannot protect what a failure does, and what to write."""

import pytest

from holdfast.runtime.protect.frameworks import automatic


@pytest.mark.parametrize(
    ("caller", "restarts", "expected"),
    [
        ("accelerated_model", 1, ("a failure ends the job", "holdfast.protect(model, optimizer")),
        ("accelerate.optimizer", 2, ("starts the script again", "holdfast.accelerate.protect(")),
        ("lightning.fabric.wrappers", 1, ("holdfast.fabric.protect(",)),
        ("deepspeed.runtime.engine", 1, ("holdfast.protect(engine)",)),
    ],
)
def test_the_warning_fits_the_loop_and_the_remaining_restarts(monkeypatch, capsys, caller, restarts, expected):
    monkeypatch.setenv("RANK", "0")
    monkeypatch.setenv("TORCHELASTIC_RESTART_COUNT", "1")
    monkeypatch.setenv("TORCHELASTIC_MAX_RESTARTS", str(restarts))
    monkeypatch.setattr(automatic.Session, "latest", None)
    exec("step(None); step(None)", {"__name__": caller, "step": automatic.AutomaticProtection()._before_update})
    warning = capsys.readouterr().err
    assert [warning.count(text) for text in expected] == [1] * len(expected)


@pytest.mark.parametrize("updates", [0, 3, automatic.SETUP_UPDATES + 1])
@pytest.mark.parametrize("protects_later", [True, False])
def test_an_experiment_reports_a_training_but_not_the_updates_of_a_setup(monkeypatch, capsys, updates, protects_later):
    monkeypatch.setenv("RANK", "0")
    monkeypatch.setenv("HOLDFAST_OPTIONS", '{"experiment": "runs/a"}')
    monkeypatch.setattr(automatic.Session, "latest", None)
    monkeypatch.delattr("sys.last_value", raising=False)
    monkeypatch.setattr(automatic.code, "mentions", lambda pattern: True)
    protection = automatic.AutomaticProtection()
    for _ in range(updates):
        protection._before_update(None)
    is_training = updates > automatic.SETUP_UPDATES
    assert capsys.readouterr().err.count("--experiment: NoneType.step()") == is_training
    monkeypatch.setattr(automatic.Session, "latest", object() if protects_later else None)
    protection._at_exit()
    assert capsys.readouterr().err.count("--experiment: ") == (not is_training and not protects_later)


@pytest.mark.parametrize(
    ("source", "is_refused"),
    [
        ("from transformers import AutoModel", True),
        ("def main():\n    import holdfast", False),
        ("def main():\n    from trl import SFTTrainer", False),
        ("def main():\n    transformers.Trainer()", False),
    ],
)
def test_an_experiment_refuses_a_script_that_can_protect_nothing(monkeypatch, tmp_path, source, is_refused):
    (tmp_path / "train.py").write_text(source)
    refusals = []
    monkeypatch.setenv("HOLDFAST_OPTIONS", '{"experiment": "runs/a"}')
    monkeypatch.setattr(automatic.Session, "latest", None)
    monkeypatch.setattr(automatic, "refuse", refusals.append)
    monkeypatch.setattr(automatic.code, "own_paths", lambda: {"__main__": tmp_path / "train.py"})
    protection = automatic.AutomaticProtection()
    for _ in range(automatic.SETUP_UPDATES + 1):
        protection._before_update(None)
    assert ["pass --no-protect" in text and "holdfast.protect(" in text for text in refusals] == [True] * is_refused
