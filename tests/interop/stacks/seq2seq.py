"""Seq2SeqTrainer on a tiny T5. It evaluates first, generates, stops early, and resumes from its newest checkpoint."""

import os

import numpy as np
import torch
import transformers
from common import VOCABULARY, arguments, save, texts, training_arguments
from transformers.trainer_utils import get_last_checkpoint


class DecayEveryFifthStep(transformers.TrainerCallback):
    steps = 0

    def on_step_end(self, args, state, control, model, **_):
        self.steps += 1
        if self.steps % 5 == 0:
            model.shared.weight.data.mul_(0.9)


def metrics(result):
    return {"same": 1.0, "tokens": int(result.predictions.sum())} | ({"each": np.ones(2)} if given.arrays else {})


given = arguments("--arrays")
torch.manual_seed(0)
sizes = {"vocab_size": VOCABULARY, "d_model": 16, "d_kv": 8, "d_ff": 16, "num_layers": 1, "num_heads": 2}
model = transformers.T5ForConditionalGeneration(transformers.T5Config(**sizes, decoder_start_token_id=0))
saving = {} if given.arrays else {"save_strategy": "steps", "save_steps": 3, "save_total_limit": 2}
evaluation = {"eval_strategy": "steps", "eval_steps": 3, "metric_for_best_model": "same"}
settings = transformers.Seq2SeqTrainingArguments(
    **training_arguments(given) | saving | evaluation, predict_with_generate=True, generation_max_length=4
)
with settings.main_process_first():
    data = {"train_dataset": texts(40), "eval_dataset": texts(4)}
callbacks = [transformers.EarlyStoppingCallback(3), DecayEveryFifthStep()]
trainer = transformers.Seq2SeqTrainer(model, settings, **data, compute_metrics=metrics, callbacks=callbacks)
before = trainer.evaluate()["eval_loss"]
os.makedirs(settings.output_dir, exist_ok=True)  # The Trainer does that only on rank 0.
result = trainer.train(resume_from_checkpoint=get_last_checkpoint(settings.output_dir))
tokens = [one["eval_tokens"] for one in trainer.state.log_history if "eval_tokens" in one]
save(given, model, before, result.global_step, result.training_loss, tokens)
