"""Mutation testing: plants bugs across all subsystems, each in its own copy of the source, and checks that tests fail.

    sources ── copy, one line changed ──▶ the listed tests ──▶ found by TEST, which passes on an unchanged copy
                                                           └─▶ NOT FOUND: exit code 1

    python tests/planted.py [WORD ...]        only the bugs that have one of these words in their names
    python tests/planted.py --sample 4        every fourth bug

The bugs in device code are planted only on the mock GPUs, by `make long-devices`.

If a bug is not found, add a cheap test instead of making the bug easier to find. If the line that a bug replaces has
changed, update the bug's entry. The working tree is never modified.
"""

import argparse
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Final, NamedTuple

ROOT: Final = Path(__file__).resolve().parents[1]
PACKAGES: Final = ("proto", "ckpt", "runtime", "launcher", "examples", "benchmarks")

# Each entry has three lines: the description; file ─▶ tests that should fail; unique text ─▶ its replacement.
# A language model chose all of these bugs. It chose those marked "blind" without having seen the tests.
BUGS: Final = """
stream wait: the checks of a snapshot do not wait for the update
    runtime/base/device/backend.py ─▶ gpu/test_stream_waits.py
    stream.wait_event(mark[device]) ─▶ pass
stream wait: a copy does not wait for the update
    runtime/base/device/backend.py ─▶ gpu/test_stream_waits.py
    with self.after(mark), contextlib ─▶ with self.after(self.mark()), contextlib
stream wait: a copy counts as complete when it is queued
    runtime/base/device/backend.py ─▶ gpu/test_stream_waits.py
    copies.callback(self._streams[device].synchronize) ─▶ pass
stream wait: a tensor that has moved to another GPU is copied at once
    runtime/base/device/backend.py ─▶ gpu/test_stream_waits.py
    torch.accelerator.synchronize(device) ─▶ pass
stream wait: the scan for NaNs does not wait for the update
    runtime/base/guard/finite.py ─▶ gpu/test_stream_waits.py
    stream.wait_event(mark[device]) ─▶ pass
stream wait: a held step is released while the device is still behind
    runtime/base/snapshot/just_in_time.py ─▶ gpu/test_stream_waits.py
    event.synchronize() ─▶ pass
link error: only torch's watchdog is asked
    runtime/trainer/comm/backends.py ─▶ gpu/test_data_plane.py
    backend._comm_ptr() ─▶ pass
detection: a rank that waits for a slow peer is treated as hung
    launcher/agent/ranks/failure_detector.py ─▶ unit/launcher/agent/ranks/test_failure_detector.py
    silence_ns = sample.silence_ns ─▶ silence_ns = sample.idle_ns
resume decision: a partial replicated snapshot counts as complete
    proto/recovery/resume_step.py ─▶ unit/proto/recovery/test_resume_step.py
    and not all(step in held.get(peer ─▶ and not any(step in held.get(peer
tree sum: a gradient that only the right half has is lost
    runtime/trainer/parallel/grad_buckets.py ─▶ property/test_dyadic.py
    self.include([gradient is not None for gradient in gradients]) ─▶ pass
gradient exchange: only the last node determines which gradients are present
    runtime/trainer/parallel/grad_exchange.py ─▶ unit/runtime/trainer/parallel/test_grad_exchange.py
    total.include(other.present) ─▶ total.present = other.present
tied weights: two parameters share one gradient tensor, which is scaled twice
    runtime/trainer/pipeline/tied_gradients.py ─▶ unit/runtime/trainer/test_user_models.py
    total.clone() if own is None else own.copy_(total) ─▶ total
rollback: the state_dict of a user's object is not copied, so it keeps changing
    runtime/trainer/rollback.py ─▶ unit/runtime/trainer/layers/test_state.py
    state.histories[name].copied(value.state_dict()) ─▶ value.state_dict()
fanout: a rank is not notified of the ranks that load state from it
    launcher/coordinator/state/fanout.py ─▶ unit/launcher/coordinator/state/test_fanout.py
    {member.rank, member.source.peer} - {-1} ─▶ {member.rank}
barrier: the rounding error of a sum is lost
    runtime/trainer/parallel/step_barrier.py ─▶ unit/runtime/trainer/parallel/test_step_barrier.py
    left.append(-found[-1]) ─▶ left.append(0.0)
fence: a generation starts although it ended while it was being formed
    runtime/base/rank/protocol.py ─▶ unit/runtime/base/rank/test_protocol.py
    if self.target > generation: ─▶ if self.target > generation and self._form is None:
double buffer: the step that parity protects is overwritten
    proto/recovery/durability.py ─▶ unit/runtime/base/snapshot/test_double_buffer.py
    found = {protected} if protected != NO_STEP else {sealed} ─▶ found = {sealed}
parity: a coefficient is omitted when all other data shards are zero
    ckpt/parity/erasure/matrix.py ─▶ unit/ckpt/parity/test_erasure.py property/test_erasure_oracle.py
    elif len(needed) == 1 and needed[0][1] == 1: ─▶ elif len(needed) == 1:
placement: lost parity does not count as lost
    ckpt/parity/placement/place.py ─▶ property/test_placement.py
    stripe.data] + list(stripe.parity)) ─▶ stripe.data])
rebuild: the newer of two complete snapshots is overwritten
    ckpt/parity/rebuild.py ─▶ unit/ckpt/parity/test_store.py
    return min(buffers, key= ─▶ return max(buffers, key=
quorum: both sides of an even network partition continue
    launcher/coordinator/state/hosts.py ─▶ property/test_quorum.py
    return min(counted) in reachable_ranks ─▶ return True
quorum: members act before all live agents know the membership
    launcher/coordinator/state/quorum.py ─▶ unit/launcher/coordinator/state/test_quorum.py
    return not self.missing(live) and all( ─▶ return all(
election: a coordinator starts before the agents that requested it have promised to reject older terms
    launcher/coordinator/state/quorum.py ─▶ sim/test_hosts.py::test_hosts_that_one_coordinator_leads_are_not_given_up_by_the_one_before
    if self._may(cluster, promised, wins_tie=False): ─▶ if self._may(cluster, asking, wins_tie=False):
takeover: an agent accepts only the first cluster state from each coordinator
    launcher/agent/control/protocol.py ─▶ unit/launcher/agent/control/test_protocol.py
    if order.term < self.cluster.term: ─▶ if order.term <= self.cluster.term:
rank: a Join that the previous coordinator received is not sent to the new one
    runtime/base/rank/protocol.py ─▶ sim/test_hosts.py
    if one.generation >= self.target or ─▶ if one.generation == self.current or
agent: a promised term is not recorded
    launcher/agent/control/protocol.py ─▶ sim/test_hosts.py::test_the_next_coordinator_learns_of_a_generation_from_its_ranks
    self.promised = max(self.promised, term) ─▶ pass
coordinator: a rank from an old generation is treated as a member of the current one
    launcher/coordinator/events/rank_events.py ─▶ sim/test_hosts.py::test_the_next_coordinator_learns_of_a_generation_from_its_ranks
     or not is_current: ─▶ :
saver: a step that only one rank holds is treated as complete
    ckpt/saver/step_selection.py ─▶ unit/ckpt/saver/test_service.py
    set.intersection( ─▶ set.union(
digests: the last tensor of each file is not verified
    ckpt/universal/tools/verify.py ─▶ unit/ckpt/universal/test_verify.py
    if s.digests and s.span.stop <= size] ─▶ if s.digests and s.span.stop < size]
ZeRO-1: parameters and their gradients are sharded at different boundaries
    runtime/trainer/parallel/zero1.py ─▶ unit/runtime/trainer/parallel/test_zero1.py
    keys], len(holders), layer) ─▶ keys], len(holders), 0)
DeepSpeed reader: partitions are aligned to the number of ranks instead of twice that number
    ckpt/formats/deepspeed/zero.py ─▶ unit/ckpt/formats/test_deepspeed_partitions.py
    align = 2 * len(ranks) ─▶ align = len(ranks)
DCP reader: a chunk that was saved transposed is read in row-major order
    ckpt/formats/dcp/read.py ─▶ unit/ckpt/formats/test_dcp.py unit/ckpt/formats/test_convert.py
    if self.block is None and strides == row_major(self.sizes): ─▶ if self.block is None:
torch.save reader: a view's offset uses the item size of the storage instead of its own
    ckpt/formats/torch_files/read.py ─▶ unit/ckpt/formats/test_torch_zip.py
    storage.offset + start * item, dtype ─▶ storage.offset + start * ITEM_BYTES[storage.dtype], dtype
conversion losses: step counts of parameters without a group are dropped silently
    ckpt/universal/accounting.py ─▶ property/test_nothing_vanishes.py
    else keeps.ungrouped or name in grouped)) ─▶ else True))
DeepSpeed groups: 64-bit parameters in a group of mixed dtypes are rounded to 32 bits
    ckpt/universal/dtype_conversion.py ─▶ property/test_nothing_vanishes.py
    real and all(lossless(dtype, wide) for dtype in dtypes) ─▶ real
data order: every epoch has the order of the first
    runtime/base/data/sampler.py ─▶ unit/runtime/trainer/test_data_source.py
    if epoch != self._epoch: ─▶ if self._epoch < 0:
script exit: exit handlers do not run after an exception
    launcher/agent/forkserver/run_script.py ─▶ unit/launcher/agent/forkserver/test_run_script.py
    code = _finish(loaded) or code ─▶ code = code or _finish(loaded)
stopping: ranks are terminated while some are still copying their last step
    launcher/agent/ranks/failure_detector.py ─▶ unit/launcher/agent/test_shutdown.py
    if any(rank.owes for rank in ranks): ─▶ if all(rank.owes for rank in ranks):
transport: a message from an older generation is accepted
    runtime/trainer/comm/endpoint.py ─▶ unit/runtime/trainer/comm/test_endpoint.py
    mailbox = self._mailbox if self._mailbox.generation == generation else None ─▶ mailbox = self._mailbox
migration: the update does not wait for optimizer state that is still in transit
    runtime/trainer/worker.py ─▶ unit/runtime/trainer/recovery/test_migration.py
    self._migration.finish() ─▶ pass
migration: state received from another rank is not checked against its digest
    runtime/trainer/recovery/migration.py ─▶ unit/runtime/trainer/recovery/test_migration.py
    if not digest.equal(_joined(digests)): ─▶ if not digest.numel():
migration: a layer that is built without initializing its weights gets different random tables
    runtime/base/state/skip_init.py ─▶ unit/runtime/trainer/layers/test_skip_init.py
    self._generators = self._generators or rng.states(self._device) ─▶ pass
optimizer: restored moments have different strides than their parameters
    runtime/base/state/optimizer.py ─▶ multiprocess/test_protect.py::test_state_outside_of_state_dicts_is_restored
    model = part if part.shape == tensor.shape and not subclasses.is_wrapper(part) else tensor ─▶ model = tensor
scripts: code that runs before the loop takes effect twice
    runtime/protect/restorer.py ─▶ multiprocess/test_protect.py::test_state_outside_of_state_dicts_is_restored
    if changed := self._state.changed(): ─▶ if changed := []:
stop notices: a notice that arrives after the first poll is missed
    launcher/agent/preemption.py ─▶ multiprocess/test_elastic_hosts.py::test_hosts_with_a_stop_notice_hand_over_one_after_the_other_and_no_step_is_lost
    self.start(loop, signals) ─▶ pass
growth: a host that reaches the rendezvous file late does not join the running job
    launcher/cli/run.py ─▶ multiprocess/test_elastic_hosts.py::test_a_trainer_grows_from_one_host_to_three_loses_the_first_and_matches_one_rank
    if isinstance(met, Bootstrap): ─▶ if isinstance(met, Bootstrap) and arguments.spare:
growth: a script's new rank draws the same random numbers as the rank whose state it loads
    runtime/base/recovery/remap.py ─▶ unit/runtime/protect/state/test_rank_generators.py
    if old.goes_by_role(own): ─▶ if False:
exit codes: a finished job whose last checkpoint failed exits with 0
    launcher/agent/services/daemons.py ─▶ multiprocess/test_exit_codes.py
    if not self._saved and trained > max(step, 0): ─▶ if False:
full disk: space is freed only by deleting checkpoints beyond the retention limit
    ckpt/saver/disk_space.py ─▶ unit/ckpt/saver/test_disk_space.py
    keep_last=keep_last - 1 ─▶ keep_last=keep_last
blind, failure detection: a rank's first short pause is never forgotten, so its next short SIGSTOP kills it at once
    launcher/agent/ranks/watcher.py ─▶ unit/launcher/agent/ranks/test_watcher.py
    marks.stopped_at_ns = -1 ─▶ pass
blind, resume decision: one host's report for a slot replaces the steps available from parity and other hosts
    proto/recovery/resume_step.py ─▶ unit/proto/recovery/test_resume_step.py
    held[slot] = held[slot] | steps if slot in held else steps ─▶ held[slot] = steps
blind, fence: an unanswered Join is not sent again to a new coordinator
    runtime/base/rank/protocol.py ─▶ unit/runtime/base/rank/test_protocol.py
    if one.generation >= self.target or ─▶ if one.generation == self.current or
blind, parity: parity shards of a stripe with fewer than k data chunks get the wrong shard number in a rebuild
    ckpt/parity/survey.py ─▶ multiprocess/test_parity_service.py
    self.placement.k + index, host ─▶ len(stripe.data) + index, host
blind, quorum: hosts that were only declared lost count as proven dead and are excluded from the vote
    launcher/coordinator/state/hosts.py ─▶ unit/launcher/coordinator/test_job.py
    self.all.items() if host.proven}) ─▶ self.all.items() if host.proven or host.lost})
blind, checkpoint retention: checkpoints of steps without a validation are rated by their training loss
    ckpt/saver/service.py ─▶ unit/ckpt/saver/test_service.py
    if not composed.validates: ─▶ if not composed.validation_due:
blind, checkpoint saver: --resume from an older checkpoint is accepted for a folder that holds newer ones
    launcher/agent/services/checkpoint_options.py ─▶ unit/launcher/agent/services/test_checkpoint_options.py
    if newest > max(start, 0) or (there and not asked): ─▶ if there and not asked:
blind, ZeRO-1: the optimizer is probed at the warm-up rate of 0, so one that is not elementwise is accepted
    runtime/trainer/parallel/optimizer_trial.py ─▶ unit/runtime/trainer/parallel/test_zero1.py
    settings["lr"] = settings["initial_lr"] ─▶ settings.setdefault("lr", settings["initial_lr"])
blind, DeepSpeed reader: partitions without usable mappings are aligned to dp instead of 2 x dp
    ckpt/formats/deepspeed/zero.py ─▶ unit/ckpt/formats/test_deepspeed_partitions.py
    align = 2 * len(ranks) ─▶ align = len(ranks)
blind, Megatron reader: a step that the optimizer stores as common_step is not found
    ckpt/formats/dcp/megatron.py ─▶ unit/ckpt/formats/test_dcp.py
    for key in ("step", "common_step") ─▶ for key in ("step",)
blind, DCP reader: a chunk's own strides are ignored
    ckpt/formats/dcp/read.py ─▶ unit/ckpt/formats/test_dcp.py
    tensor.offset, tensor.strides) ─▶ tensor.offset, row_major(tensor.shape))
blind, Hugging Face reader: the index does not determine which tensors are required or which file's copy is used
    ckpt/formats/safetensors.py ─▶ unit/ckpt/formats/test_irregular_sources.py
    for entry in header.entries} | places ─▶ for entry in header.entries}
data loader: batches go to different workers after a resume in the middle of an epoch
    runtime/protect/data/map_style.py ─▶ unit/runtime/protect/data/test_original_order.py
    self._to_send.pop(number % workers, {}) ─▶ self._to_send.pop((number - first) % workers, {})
blind, RNG: numpy's cached second Gaussian is dropped on restore
    runtime/base/device/rng.py ─▶ unit/runtime/base/device/test_rng.py
    numpy_state["has_gauss"], ─▶ 0,
blind, gradients: after the first optimizer step, gradients accumulated for the next update are not snapshotted
    runtime/protect/state/module_flags.py ─▶ unit/runtime/protect/state/test_script_state.py
    self._used.clear() ─▶ pass
blind, grad scaler: the count of finite steps is not restored
    runtime/trainer/loss_scaler.py ─▶ unit/runtime/trainer/layers/test_state.py
    float(state["scale"]), int(state["finite_steps"]) ─▶ float(state["scale"]), self.finite_steps
blind, schedulers: per-group lists of a scheduler are all taken from the first old rank
    ckpt/scheduler_state.py ─▶ unit/runtime/base/snapshot/test_checkpoint_hold.py
    inner[slot][index] for slot ─▶ value[min(index, len(value) - 1)] for slot
blind, moving layers: a rank that takes over a layer always gets the first replica's buffers
    runtime/trainer/recovery/migration.py ─▶ unit/runtime/trainer/recovery/test_migration.py
    among[new.index(rank) % len(among)] ─▶ among[0]
blind, TCP transport: connections keep the 30 s timeout of their handshake
    runtime/trainer/comm/endpoint.py ─▶ unit/runtime/trainer/comm/test_endpoint.py
    sock.settimeout(None)  # override any default that the script has set ─▶ pass
blind, in-memory snapshots: buffers are copied during the next step without being cloned first
    runtime/base/snapshot/writer.py ─▶ unit/runtime/base/state/test_owner.py
    step, clone=True, ─▶ step,
blind, environment: an unseeded script's random numbers are keyed by LOCAL_RANK instead of RANK
    launcher/agent/forkserver/run_script.py ─▶ unit/launcher/agent/forkserver/test_run_script.py
    os.environ.get("RANK", "")] ─▶ os.environ.get("LOCAL_RANK", "")]
blind, exit codes: a stop by a signal exits with 75 although the state could not be saved
    launcher/cli/run.py ─▶ multiprocess/test_ends.py
    not (run.host or arguments.run_path) ─▶ not arguments.run_path
blind, CheckFree: adjacent lost stages are both rebuilt as the same average, regardless of their depth
    proto/recovery/neighbours.py ─▶ unit/proto/recovery/test_neighbours.py
    if beside and len(before) == len(mine) == len(after): ─▶ if len(before) == len(mine) == len(after):
"""  # noqa: E501


class Bug(NamedTuple):
    """One entry of BUGS. `right` is the original text in `file`, and `wrong` replaces it."""

    name: str
    file: str
    tests: tuple[str, ...]
    right: str
    wrong: str


def bugs() -> list[Bug]:
    """Parse BUGS."""
    form = re.compile(r"^(\S.*)\n    (\S+) ─▶ (.+)\n    (.+) ─▶ (.+)$", re.MULTILINE)
    return [Bug(name, file, tuple(tests.split()), *change) for name, file, tests, *change in form.findall(BUGS)]


def copied(source: Path, target: Path) -> Path:
    """Copy the packages in their installed layout. File times are preserved so that cached bytecode stays valid."""
    # Without its __init__.py the copy is a namespace package, and an installed holdfast is imported instead.
    shutil.copytree(source / "runtime" / "public", target / "holdfast")
    for package in PACKAGES:
        shutil.copytree(source / package, target / "holdfast" / package)
    return target


def planted(clean: Path, folder: Path, bug: Bug) -> Path:
    """Copy `clean` to `folder` and plant the bug in the copy."""
    path = copied(clean / "holdfast", folder) / "holdfast" / bug.file
    text = path.read_text(encoding="utf-8")
    if (times := text.count(bug.right)) != 1:
        sys.exit(f"{bug.file} must contain this text once, not {times} times; update BUGS: {bug.right}")
    path.write_text(text.replace(bug.right, bug.wrong), encoding="utf-8")
    return folder


def first_failure(sources: Path, tests: Iterable[str]) -> str:
    """The first of these tests that fails on these sources, or an empty string if all pass."""
    paths = [f"tests/{name}" for name in tests]
    # PYTHONPATH takes precedence over the installed package, also in the processes that the tests start.
    environment = {
        "PYTHONPATH": os.pathsep.join(filter(None, [str(sources), os.environ.get("PYTHONPATH")])),
        "PYTHONSAFEPATH": "1",
        "HOLDFAST_LONG": "1",  # a listed test may be long, or need all of its examples
        "HYPOTHESIS_STORAGE_DIRECTORY": f"{sources}/found",
    }
    command = [sys.executable, "-m", "pytest", "-xq", "--tb=no", "-p", "no:cacheprovider", *paths]
    ended = subprocess.run(command, cwd=ROOT, env=os.environ | environment, capture_output=True, text=True, check=False)
    failed = re.search(r"^(?:FAILED|ERROR) tests/(.+?)(?: - .*)?$", ended.stdout, re.MULTILINE)
    if ended.returncode != (1 if failed else 0):
        sys.exit(f"cannot run {' '.join(paths)}:\n{ended.stdout}{ended.stderr}")
    return failed[1] if failed else ""


def main() -> int:
    """Plant and test each selected bug in turn, and return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("words", nargs="*", metavar="WORD")
    parser.add_argument("--sample", type=int, default=1, metavar="N")
    arguments = parser.parse_args()
    runnable = [bug for bug in bugs() if bug.tests[0].startswith("gpu/") == ("CUDA_MOCK_DIR" in os.environ)]
    chosen = [bug for bug in runnable if any(word in bug.name for word in arguments.words or [""])][:: arguments.sample]
    finders = {}
    with tempfile.TemporaryDirectory(prefix="planted-") as name:
        clean = copied(ROOT, Path(name, "clean"))
        for number, bug in enumerate(chosen):
            folder, began = planted(clean, Path(name, str(number)), bug), time.monotonic()
            finders[bug] = first_failure(folder, bug.tests)
            print(f"{time.monotonic() - began:5.1f} s  {bug.name}: {finders[bug] or 'NOT FOUND'}", flush=True)
            shutil.rmtree(folder)
        found_by = sorted(set(finders.values()) - {""})
        if found_by and (failed := first_failure(clean, found_by)):
            sys.exit(f"INCONCLUSIVE: this test also fails without a bug: {failed}")
    missed = list(finders.values()).count("")
    print(f"{len(chosen) - missed} of {len(chosen)} planted bugs were found")
    return 1 if missed else 0


if __name__ == "__main__":
    sys.exit(main())
