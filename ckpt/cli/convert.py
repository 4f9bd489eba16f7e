"""`convert`, `reshard` and `export`: rewrite a checkpoint in another format, layout or world size.

    convert   writes Holdfast's format, which can resume on any layout, or the format given by --to
    reshard   requires --to; writes a framework's native files, which its usual loader reads
    export    writes only the weights, as a Hugging Face or PEFT folder for transformers, vLLM and others

A conversion that would lose state lists the losses and fails unless --allow-lossy is given. `export` is meant to omit
the optimizer, so that does not count as a loss, but a second module that the format declares does. The other verbs
drop a module only with --drop-modules, because nearly every conversion of a job needs --allow-lossy.
"""

import argparse
from typing import Final

from ..formats.configs import adapter_config, is_peft_model
from ..universal.disk import place_of
from ..universal.tools.plan import Wanted
from . import transfer
from .arguments import MODEL_ORDER, Parser, add_layout, add_writing, size
from .console import Console
from .source import open_reader
from .targets import TO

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
  holdfast ckpt export last.pt my-model --module ema
  holdfast ckpt export megatron-run my-model --layout llama-megatron:reverse --set kv_heads=8""",
}


def add(parser: Parser) -> None:
    parser.add_argument("source", help="checkpoint in any supported format, or a run folder")
    parser.add_argument("target", help="output path; must not exist")
    if parser.verb == "export":
        parser.set_defaults(to="hf")
        parser.add_argument(
            "--module",
            metavar="NAME",
            help="export only the module with this key, such as model or ema; . is the model",
        )
        parser.add_argument("--dtype", default="", help="convert the weights to this dtype: bf16, fp16 or fp32")
        parser.add_argument("--shard-size", type=size, default=0, metavar="5G", help="maximum size of one output file")
        parser.add_argument("--masters", action="store_true", help="export the float32 master copies as the weights")
    else:
        parser.add_argument(
            "--to",
            required=parser.verb == "reshard",
            default="holdfast",
            metavar="TARGET",
            help="output format; see the list of targets",
        )
        parser.add_argument(
            "--param-names",
            metavar="FILE",
            help="file of parameter names in optimizer order, for checkpoints that index optimizer state by number; "
            f"`{MODEL_ORDER}` confirms that the optimizer has them in the model's order",
        )
    parser.add_argument(
        "--drop-modules", action="store_true", help="accept the loss of weights besides the model's, such as an average"
    )
    add_layout(parser)
    add_writing(parser)


def run(arguments: argparse.Namespace, console: Console) -> int:
    export = console.verb == "export"
    spec = arguments.to
    arguments.drop_modules |= export and arguments.allow_lossy
    given = (
        {"dtype": arguments.dtype, "file_bytes": arguments.shard_size, "masters": arguments.masters} if export else {}
    )
    more = {name: value for name, value in given.items() if value}
    with open_reader(arguments, arguments.source, console, layer_numbers=spec == transfer.HOLDFAST) as reader:
        if export and adapter_config(reader.checkpoint) is not None and is_peft_model(reader.checkpoint):
            spec = "peft"
        wanted = Wanted(weights_only=export)
        job = transfer.Transfer(target=place_of(arguments.target), spec=spec, more=more, wanted=wanted)
        return transfer.run(reader, job, arguments, console)
