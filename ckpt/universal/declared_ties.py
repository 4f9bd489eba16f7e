"""The ties that a transformers folder declares only in its config.json. No I/O.

transformers saves a tied tensor once and ties it again when it loads the folder. Every other loader needs all of the
tensor's names, which follow from the model's class. Invariant: a stored tensor never becomes an alias.
"""

import re
from collections.abc import Collection, Iterable
from dataclasses import replace
from typing import Final

from .model import Checkpoint

_CAUSAL: Final = r"\w+(ForCausalLM|LMHeadModel)"
_T5: Final = r"(M|UM|Long)?T5"
_BART: Final = r"(Bart|MBart|Pegasus|M2M100)ForConditionalGeneration"
_BERT: Final = r"Bert(ForMaskedLM|ForPreTraining|LMHeadModel)"
_ROBERTA: Final = r"(XLM)?RobertaFor(Masked|Causal)LM"
_HEAD: Final = "lm_head.weight"
TIES: Final = (
    (_CAUSAL, "model.embed_tokens.weight", _HEAD),
    (_CAUSAL, "transformer.wte.weight", _HEAD),
    (_CAUSAL, "transformer.word_embeddings.weight", _HEAD),
    (_CAUSAL, "backbone.embeddings.weight", _HEAD),
    ("OPTForCausalLM", "model.decoder.embed_tokens.weight", _HEAD),
    (r"\w+ForConditionalGeneration", "model.language_model.embed_tokens.weight", _HEAD),
    (r"\w+ForConditionalGeneration", "language_model.model.embed_tokens.weight", f"language_model.{_HEAD}"),
    ("WhisperForConditionalGeneration", "model.decoder.embed_tokens.weight", "proj_out.weight"),
    (rf"{_T5}ForConditionalGeneration", "shared.weight", _HEAD),
    (rf"{_T5}(ForConditionalGeneration|Model|EncoderModel)", "shared.weight", "encoder.embed_tokens.weight"),
    (rf"{_T5}(ForConditionalGeneration|Model)", "shared.weight", "decoder.embed_tokens.weight"),
    (_BART, "model.shared.weight", _HEAD),
    (r"(Bart|MBart|Pegasus|M2M100)For\w+", "model.shared.weight", "model.encoder.embed_tokens.weight"),
    (r"(Bart|MBart|Pegasus|M2M100)For\w+", "model.shared.weight", "model.decoder.embed_tokens.weight"),
    (_BERT, "bert.embeddings.word_embeddings.weight", "cls.predictions.decoder.weight"),
    (_BERT, "cls.predictions.bias", "cls.predictions.decoder.bias"),
    (_ROBERTA, "roberta.embeddings.word_embeddings.weight", "lm_head.decoder.weight"),
    (_ROBERTA, "lm_head.bias", "lm_head.decoder.bias"),
    ("DistilBertForMaskedLM", "distilbert.embeddings.word_embeddings.weight", "vocab_projector.weight"),
    ("ModernBertForMaskedLM", "model.embeddings.tok_embeddings.weight", "decoder.weight"),
)
"""A pattern of model classes, the name that transformers saves, and the name that it omits."""
_WITH_HEAD: Final = r"\w+(ForCausalLM|LMHeadModel|ForConditionalGeneration|ForMaskedLM|MTModel)"


def architecture_of(checkpoint: Checkpoint) -> str:
    """The model's class according to its config.json, or ""."""
    config = checkpoint.topic("model_config")
    text = config.get("text_config")  # transformers 4.57 saves Qwen2-VL's class there.
    names = config.get("architectures") or (text.get("architectures") if isinstance(text, dict) else None)
    return str(names[0]) if isinstance(names, list) and names else ""


def declared_ties(checkpoint: Checkpoint, names: Collection[str]) -> dict[str, str]:
    """Each name that the model's class ties to one of `names`, and that name."""
    architecture = architecture_of(checkpoint)
    is_tied = _is_tied(checkpoint)
    # transformers 4 shares the embedding of an encoder and a decoder even if the head is not tied.
    return {
        alias: owner
        for classes, owner, alias in TIES
        if owner in names and re.fullmatch(classes, architecture)
        if is_tied or "embed_tokens" in alias
    }


def with_declared_ties(checkpoint: Checkpoint) -> Checkpoint:
    """Add an alias for each tied name that transformers has omitted."""
    names = {name for name, _ in checkpoint.states} if architecture_of(checkpoint) else set()
    omitted = {alias: owner for alias, owner in declared_ties(checkpoint, names).items() if alias not in names}
    return replace(checkpoint, aliases={**omitted, **checkpoint.aliases}) if omitted else checkpoint


def omitted_ties(checkpoint: Checkpoint, others: Iterable[Checkpoint]) -> dict[str, str]:
    """The tied names that transformers has omitted, according to other checkpoints of the same class."""
    architecture = architecture_of(checkpoint)
    if not (architecture and _is_tied(checkpoint)):
        return {}
    names = {name for name, _ in checkpoint.states} | checkpoint.aliases.keys()
    ties = (tie for other in others if architecture_of(other) == architecture for tie in other.aliases.items())
    return {alias: owner for alias, owner in ties if (owner, "weight") in checkpoint.states and alias not in names}


def lacks_tied_head(checkpoint: Checkpoint) -> bool:
    """Whether the config declares a tied output layer that is neither stored nor known by name."""
    config = checkpoint.topic("model_config")
    text = config.get("text_config")
    size = (text if isinstance(text, dict) else config).get("vocab_size")
    if checkpoint.aliases or not (_is_tied(checkpoint) and re.fullmatch(_WITH_HEAD, architecture_of(checkpoint))):
        return False
    return len({t.name for t in checkpoint.states.values() if t.state == "weight" and t.shape[:-1] == (size,)}) == 1


def _is_tied(checkpoint: Checkpoint) -> bool:
    """transformers 4 omits the key if it is true."""
    return bool(checkpoint.topic("model_config").get("tie_word_embeddings", True))
