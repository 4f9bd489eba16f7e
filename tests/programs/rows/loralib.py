"""loralib's layers under Lightning. Their train() and eval() change their frozen weights."""

from programs.program import SCRIPTS, TORCH, Program, torchrun

PROGRAM = Program(
    title="loralib",
    job="its layers under Lightning, with validation",
    requirements=("loralib==0.1.2", "lightning==2.6.6", *TORCH),
    prepare=lambda: None,
    command=torchrun(SCRIPTS / "train_adapters.py"),
    weights=("**/*.ckpt",),
    saved_step=32,
    kill_step=41,
    true_warnings=(r"snapshot skipped: layers\.\d\.\w+ (has )?changed",),
)
