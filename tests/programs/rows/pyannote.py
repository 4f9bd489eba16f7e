"""pyannote.audio's tasks on Lightning, whose datasets are streams. It needs the system's FFmpeg libraries."""

import wave
from pathlib import Path
from random import Random

from programs import inputs
from programs.program import FORKED_WORKERS, SCRIPTS, TORCH, Program, torchrun

RATE = 16000
SECONDS = 8


def prepare() -> None:
    subsets = {}
    for subset, names in (("train", "abcd"), ("development", "e")):
        for name in names:
            with wave.open(f"{name}.wav", "wb") as audio:
                audio.setparams((1, 2, RATE, 0, "NONE", ""))
                audio.writeframes(Random(name).randbytes(2 * RATE * SECONDS))
        turns = [(name, start) for name in names for start in range(SECONDS)]
        texts = {
            "uri": [f"{name}\n" for name in names],
            "annotated": [f"{name} 1 0 {SECONDS}\n" for name in names],
            "annotation": [f"SPEAKER {name} 1 {at} 0.7 <NA> <NA> {name}{at % 2} <NA> <NA>\n" for name, at in turns],
        }
        subsets[subset] = {"uri": f"{subset}.lst", "annotated": f"{subset}.uem", "annotation": f"{subset}.rttm"}
        for key, lines in texts.items():
            Path(subsets[subset][key]).write_text("".join(lines))
    protocols = {"Noise": {"SpeakerDiarization": {"Turns": {"scope": "file", **subsets}}}}
    inputs.write("database.yml", {"Databases": {"Noise": "{uri}.wav"}, "Protocols": protocols})


PROGRAM = Program(
    title="pyannote.audio",
    job="`SpeakerDiarization` with a loader worker",
    requirements=("pyannote-audio==4.0.7", *TORCH),
    prepare=prepare,
    command=torchrun(SCRIPTS / "train_speakers.py"),
    variables=FORKED_WORKERS | {"PYANNOTE_METRICS_ENABLED": "false"},
    weights=("**/*.ckpt",),
    saved_step=16,
    kill_step=20,
    true_warnings=("a recovery reads the data .* after 16 batches",),
)
