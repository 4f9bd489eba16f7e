"""sentence-transformers' trainer on a tiny BERT, with a loss that has weights of its own."""

import tempfile

import torch
from common import VOCABULARY, arguments, save, sentences, tokenizer, training_arguments
from datasets import Dataset
from sentence_transformers import SentenceTransformer, SentenceTransformerTrainer, SentenceTransformerTrainingArguments
from sentence_transformers.sentence_transformer.losses import SoftmaxLoss
from transformers import BertConfig, BertModel

given = arguments()
torch.manual_seed(0)
sizes = {"hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 16}
with tempfile.TemporaryDirectory() as folder:
    BertModel(BertConfig(vocab_size=VOCABULARY + 2, **sizes)).save_pretrained(folder)
    tokenizer().save_pretrained(folder)
    model = SentenceTransformer(folder, device="cpu", local_files_only=True)
data = Dataset.from_dict({"first": sentences(40), "second": sentences(40, 1), "label": [0, 1] * 20})
settings = SentenceTransformerTrainingArguments(**training_arguments(given))
loss = SoftmaxLoss(model, 16, num_labels=2)
save(given, loss, SentenceTransformerTrainer(model, settings, data, loss=loss).train().training_loss)
