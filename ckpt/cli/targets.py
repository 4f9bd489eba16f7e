"""The part of `--help` that lists the targets of --to, with every option that the registry accepts."""

from typing import Final

TO: Final = """\
targets of --to, as KIND[:VARIANT][,OPTION=VALUE...] or KIND:OPTION=VALUE,...
An option that is not given follows the source, if the source has the same format:
  holdfast                  Holdfast's format (default of convert)
  deepspeed:zero1|zero2|zero3
                            DeepSpeed's native files
      dp=N  tp=N  ep=N      data-, tensor- and expert-parallel sizes
      dtype=BF16            round the weights from their master copies to BF16, F16 or F32
      tag=NAME              name of the checkpoint's folder (default: global_stepN)
      sub_group=N           the job's sub_group_size, for ZeRO-3
  deepspeed-universal[:zero1|zero2|zero3]
                            for load_universal in the installed DeepSpeed; for another release, name the job's stage
      tag=NAME              name of the checkpoint's folder (default: global_stepN_universal)
  dcp  fsdp2                PyTorch distributed checkpoint
      dp=N  dim=N           number of ranks (default: 1), and the dimension to shard (default: 0)
      model=KEY             the model's key in the job's state dict, or nothing for the top level (default: model)
      optim=KEY             the optimizer's key (default: optim)
      flat=true             flatten the optimizer's keys, as flatten_optimizer_state_dict does
      masters=false         write the low-precision weights instead of their master copies; not for fsdp2
  fsdp-ranks                one file for each FSDP2 rank, as in verl and SkyRL, from such files
      dp=N  axis=NAME       number of ranks, and the name of the device mesh's axis
  hf  peft                  Hugging Face folder with the weights and companion files; PEFT adapter folder
      dtype=BF16            convert the weights to BF16, F16 or F32
      file_bytes=N          maximum size of one file; not for peft
      masters=true          write the float32 master copies as the weights
  trainer  accelerate  lightning  torch
                            a checkpoint that this framework can resume from; a single torch.save file
      masters=true          write the float32 master copies as the weights"""
