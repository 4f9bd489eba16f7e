"""An everyday fine-tune with datasets.map() and wandb. It is killed while it evaluates and while it saves."""

import json
import os
from pathlib import Path

import datasets
import transformers
from common import arguments, die_once, gpt2, save, sentences, tokenizer, training_arguments


class Kills(transformers.TrainerCallback):
    def on_prediction_step(self, args, state, control, **_):
        if state.global_step == 6:
            die_once(given, "evaluation")

    def on_save(self, args, state, control, **_):
        if state.global_step == 9:
            die_once(given, "saving")


given = arguments()
os.environ.update(WANDB_MODE="offline", WANDB_ERROR_REPORTING="false", WANDB_CACHE_DIR=os.path.abspath("cache"))
transformers.set_seed(0)
saving = {"save_strategy": "steps", "save_steps": 3, "save_total_limit": 2, "load_best_model_at_end": True}
options = training_arguments(given) | saving | {"report_to": "wandb", "eval_strategy": "steps", "eval_steps": 3}
settings = transformers.TrainingArguments(**options)
words = tokenizer()
with settings.main_process_first():
    if not Path("texts.jsonl").exists():
        Path("texts.jsonl").write_text("\n".join(json.dumps({"text": text}) for text in sentences(48)))
    data = datasets.Dataset.from_json("texts.jsonl", cache_dir="cache").train_test_split(8, seed=0)
    data = data.map(lambda rows: words(rows["text"]), batched=True, remove_columns="text", load_from_cache_file=False)
collator = transformers.DataCollatorForLanguageModeling(words, mlm=False)
trainer = transformers.Trainer(gpt2(), settings, collator, data["train"], data["test"], callbacks=[Kills()])
result = trainer.train()
trainer.save_model()
scores = [entry["eval_loss"] for entry in trainer.state.log_history if "eval_loss" in entry]
save(given, trainer.model, result.training_loss, scores)
