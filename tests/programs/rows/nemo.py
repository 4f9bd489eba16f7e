"""NeMo's speech recognition. Its wheel has no training command, so a script calls `exp_manager()` and Lightning."""

from programs import inputs
from programs.program import SCRIPTS, TORCH, Program, torchrun

MODULES = "nemo.collections.asr.modules"
RATE = 16000


def prepare() -> None:
    import soundfile
    import torch

    clips = [{"audio_filepath": f"{n}.wav", "duration": 0.3 + n / 100, "text": f"{n:b}"} for n in range(32)]
    for clip in clips:
        soundfile.write(clip["audio_filepath"], torch.rand(int(RATE * clip["duration"])).numpy() - 0.5, RATE)
    inputs.write("train.json", *clips)
    inputs.write("valid.json", *clips[:4])
    labels = ["0", "1", " "]
    data = {"sample_rate": RATE, "labels": labels, "batch_size": 2, "normalize_transcripts": False}
    model = {
        "train_ds": {"manifest_filepath": "train.json", "shuffle": True, **data},
        "validation_ds": {"manifest_filepath": "valid.json", "shuffle": False, **data},
        "preprocessor": {"_target_": f"{MODULES}.AudioToMelSpectrogramPreprocessor", "features": 16},
        "spec_augment": {"_target_": f"{MODULES}.SpectrogramAugmentation", "freq_masks": 1, "time_masks": 1},
        "encoder": {"_target_": f"{MODULES}.ConformerEncoder", "feat_in": 16, "n_layers": 1, "d_model": 16},
        "decoder": {"_target_": f"{MODULES}.ConvASRDecoder", "feat_in": 16, "num_classes": 3, "vocabulary": labels},
        "optim": {"name": "adamw", "lr": 0.001, "sched": {"name": "CosineAnnealing", "warmup_steps": 4}},
    }
    inputs.write("model.yaml", model)


PROGRAM = Program(
    title="NeMo",
    job="a Conformer with `exp_manager()`",
    requirements=("nemo-toolkit[asr]==3.0.0", "numba>=0.64", *TORCH),
    prepare=prepare,
    command=torchrun(SCRIPTS / "train_speech.py"),
    weights=("**/*.ckpt",),
    saved_step=8,
    kill_step=20,
    true_warnings=("which the script has loaded from its own checkpoint",),
    requeue_files=("out/default/run_0",),  # exp_manager() moves the last launch's logs there.
)
