"""`convert`, `reshard`, `export`: one checkpoint in, one of another format, layout or world size out.

    convert   into our format, or what --to says           the universal form: resume anywhere
    reshard   --to is required: a framework's own files    its ordinary loader reads them
    export    a Hugging Face or PEFT folder; weights only  transformers, vLLM and others load it

Losses are listed and refused unless --allow-lossy. The optimizer is what export leaves out by its name.
"""

from __future__ import annotations

import argparse
from pathlib import Path
from typing import Any, Final

from ..formats.configs import adapter_config, is_peft_model
from ..universal.read import Reader
from ..universal.tools.plan import Wanted
from ..universal.view import View
from . import transfer
from .arguments import Parser, add_layout, add_writing, size
from .console import Console
from .source import open_reader

TO: Final = """\
targets of --to:
  holdfast                          our format (convert's default)
  deepspeed:zero1|zero2|zero3,dp=N  DeepSpeed's native files for N data-parallel ranks; ,tp=M: times M tensor-parallel
  deepspeed-universal               DeepSpeed's universal folder, for load_universal
  dcp:dp=N   fsdp2:dp=N             PyTorch distributed checkpoint
  hf[:dtype=BF16]                   Hugging Face folder: weights and companion files
  peft[:dtype=BF16]                 PEFT adapter folder
  trainer   accelerate   lightning  what that framework resumes from
  torch                             one file of torch.save"""

EXAMPLES: Final = {
    "convert": f"""\
  holdfast ckpt convert checkpoints/global_step100 step-100
  holdfast ckpt convert step-100 output/checkpoint-100 --to trainer
  holdfast ckpt convert big-run out --max-memory 256M --jobs 4 --resume
  holdfast ckpt convert hf-model out --to dcp:dp=8 --layout llama-torchtitan --set heads=32 --set kv_heads=8
  holdfast ckpt convert run/step-00000100 model.pt --to torch --allow-lossy

{TO}""",
    "reshard": f"""\
  holdfast ckpt reshard checkpoints/global_step100 out --to deepspeed:zero3,dp=6
  holdfast ckpt reshard checkpoints/global_step100 out --to fsdp2:dp=4
  holdfast ckpt reshard run out --to deepspeed:zero1,dp=3 --dry-run

{TO}""",
    "export": """\
  holdfast ckpt export checkpoints/global_step100 my-model
  holdfast ckpt export run my-model --dtype bf16 --shard-size 2G --allow-lossy
  holdfast ckpt export run my-model --masters
  holdfast ckpt export megatron-run my-model --layout llama-megatron:reverse --set kv_heads=8""",
}


def add(parser: Parser) -> None:
    parser.add_argument("source", help="checkpoint of any format, or a run's folder")
    parser.add_argument("target", help="what to make; must not be there yet")
    if parser.verb == "export":
        parser.add_argument("--dtype", default="", help="convert weights to this: bf16, fp16, fp32")
        parser.add_argument("--shard-size", type=size, default=0, metavar="5G", help="largest file")
        parser.add_argument("--masters", action="store_true", help="export the float32 master copies as the weights")
    else:
        parser.add_argument(
            "--to", required=parser.verb == "reshard", default="holdfast", metavar="TARGET", help="see below"
        )
        parser.add_argument(
            "--param-names",
            metavar="FILE",
            help="parameter names in the optimizer's order, for states that the checkpoint only numbers",
        )
    add_layout(parser)
    add_writing(parser)


def run(arguments: argparse.Namespace, console: Console) -> int:
    export = console.verb == "export"
    spec, more = ("hf", _more(arguments)) if export else (arguments.to, {})
    # Our own format keeps the layer numbers, without which a Trainer cannot resume.
    with open_reader(arguments, arguments.source, model_names=spec != transfer.OURS) as reader:
        if export and adapter_config(reader.checkpoint) is not None and is_peft_model(reader.checkpoint):
            spec = "peft"
        wanted = Wanted(memory_extra=_memory(reader), weights_only=export)
        job = transfer.Transfer(target=Path(arguments.target), spec=spec, more=more, wanted=wanted)
        return transfer.run(reader, job, arguments, console)


def _more(arguments: argparse.Namespace) -> dict[str, Any]:
    """What `export` tells the writer of Hugging Face folders."""
    told = {"dtype": arguments.dtype, "file_bytes": arguments.shard_size, "masters": arguments.masters}
    return {name: value for name, value in told.items() if value}


def _memory(reader: Reader) -> int:
    """What all mappings on the way keep blocks in."""
    own: int = getattr(reader, "memory", 0)
    return own + sum(map(_memory, reader.sources if isinstance(reader, View) else ()))
