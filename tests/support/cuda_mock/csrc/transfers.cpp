// Groups of NCCL calls, and the kernel that carries out the transfers of a group.
#include <unistd.h>

#include <algorithm>
#include <csignal>
#include <cstring>
#include <mutex>
#include <set>
#include <thread>
#include <utility>

#include "communicator.h"

using namespace mock;

namespace {

constexpr size_t HEADER_BYTES = sizeof(Transfer::header);
constexpr char GARBAGE = 0x3f;
using Group = std::vector<Operation>;

// This thread's open group.
thread_local int depth;
thread_local ncclResult_t refusal;
thread_local std::map<ncclComm_t, Group> groups;
thread_local std::vector<Job> jobs;

std::atomic<Fault> next_fault;

Ring& ring_of(const Operation& operation, const Transfer& transfer) {
  auto& rings = operation.comm->shared->rings[operation.is_collective];
  int rank = operation.comm->rank;
  return transfer.sends ? rings[rank][transfer.peer] : rings[transfer.peer][rank];
}

// Moves what the ring allows, and returns whether that was progress.
bool advance(Ring& ring, Transfer& transfer) {
  if (transfer.sends) transfer.header = transfer.bytes;
  bool in_header = transfer.moved < HEADER_BYTES;
  if (!in_header && transfer.header != transfer.bytes) return false;
  size_t left = HEADER_BYTES + (in_header ? 0 : transfer.bytes) - transfer.moved;
  size_t filled = ring.written - ring.read;
  if (!left) return transfer.is_done = !transfer.sends || !filled;

  char* data = in_header ? (char*)&transfer.header + transfer.moved : transfer.data + transfer.moved - HEADER_BYTES;
  auto& cursor = transfer.sends ? ring.written : ring.read;
  size_t offset = cursor % RING_BYTES;
  size_t count = std::min({left, transfer.sends ? RING_BYTES - filled : filled, RING_BYTES - offset});
  if (transfer.sends) {
    memcpy(ring.bytes + offset, data, count);
  } else {
    memcpy(data, ring.bytes + offset, count);
  }
  cursor += count;
  transfer.moved += count;
  return count;
}

// Advances the first unfinished transfer at each end of each ring. Returns whether all are done.
bool advance_all(ncclComm_t comm, Group& group) {
  std::set<std::pair<Ring*, bool>> busy;
  bool has_moved = false;
  for (Operation& operation : group) {
    for (Transfer& transfer : operation.transfers) {
      Ring& ring = ring_of(operation, transfer);
      if (transfer.is_done || busy.contains({&ring, transfer.sends})) continue;
      bool is_lost = comm->reports_loss_of(transfer.peer);
      while (!transfer.is_done && advance(ring, transfer)) has_moved = true;
      if (transfer.is_done) continue;
      busy.emplace(&ring, transfer.sends);
      if (is_lost) comm->link_error = ncclRemoteError;
    }
  }
  if (has_moved) comm->announce_change();
  return busy.empty();
}

void run_kernel(ncclComm_t comm, Group& group, Fault fault) {
  if (fault == Fault::KILL) kill(getpid(), SIGKILL);
  if (fault == Fault::DROP) comm->link_error = ncclRemoteError;
  if (fault == Fault::DROP || fault == Fault::STALL) comm->fault = fault;
  while (!comm->is_aborted && !sticky_error) {
    int seen = comm->shared->changes;
    if (comm->fault == Fault::NONE && advance_all(comm, group)) break;
    comm->await_change(seen);
  }
  for (Operation& operation : group) {
    for (Transfer& transfer : operation.transfers)
      if (!transfer.sends && !transfer.is_done) memset(transfer.data, GARBAGE, transfer.bytes);
    if (operation.finish) operation.finish();
  }
}

bool is_connected(const Operation& operation, const Transfer& transfer) {
  static const char* at_first_use = getenv("NCCL_RUNTIME_CONNECT");
  static const bool at_creation = at_first_use && !atoi(at_first_use);
  if (operation.is_collective) return at_creation || operation.comm->member(transfer.peer).has_used_collectives;
  return ring_of(operation, transfer).has_sender && ring_of(operation, transfer).has_receiver;
}

ncclResult_t connect(ncclComm_t comm, const Group& group) {
  for (const Operation& operation : group) {
    if (operation.is_collective) comm->member(comm->rank).has_used_collectives = true;
    for (const Transfer& transfer : operation.transfers) {
      Ring& ring = ring_of(operation, transfer);
      (transfer.sends ? ring.has_sender : ring.has_receiver) = true;
    }
  }
  comm->announce_change();
  for (const Operation& operation : group)
    for (const Transfer& transfer : operation.transfers)
      if (auto error = comm->meet(transfer.peer, [&] { return is_connected(operation, transfer); })) return error;
  return ncclSuccess;
}

ncclResult_t connect_and_launch(ncclComm_t comm, Group group, Fault fault) {
  static std::mutex launching[GPUS_MAX];
  static Position last_kernel[GPUS_MAX];
  if (fault == Fault::SLOW) usleep(1'000'000);
  if (auto error = connect(comm, group)) return error;
  current_device = comm->device;
  if (use_context()) return ncclUnhandledCudaError;
  std::lock_guard lock(launching[comm->device]);
  last_kernel[comm->device] = launch(group[0].stream, [=, previous = last_kernel[comm->device]]() mutable {
    wait_for(previous);
    run_kernel(comm, group, fault);
  });
  return ncclSuccess;
}

// Jobs may wait for each other, so each has a thread.
ncclResult_t start(const std::vector<Job>& started) {
  std::atomic<ncclResult_t> result = ncclSuccess;
  std::vector<std::thread> awaited;
  for (const Job& job : started) {
    job.comm->running_jobs++;
    if (job.is_blocking) {
      awaited.emplace_back([&] {
        if (auto error = job.run()) result = error;
        job.comm->running_jobs--;
      });
    } else {
      result = job.comm->state = ncclInProgress;
      std::thread([job] {
        job.comm->state = job.run();
        job.comm->running_jobs--;
      }).detach();
    }
  }
  for (std::thread& thread : awaited) thread.join();
  return result;
}

}  // namespace

ncclResult_t mock::submit(Job job) {
  ncclGroupStart();
  jobs.push_back(job);
  return ncclGroupEnd();
}

ncclResult_t mock::submit(Operation operation) {
  Fault refuse = Fault::REFUSE;
  if (next_fault.compare_exchange_strong(refuse, Fault::NONE)) operation.comm->link_error = ncclRemoteError;
  ncclResult_t state;
  if (auto error = ncclCommGetAsyncError(operation.comm, &state)) return error;
  if (state == ncclInProgress) state = ncclInvalidArgument;
  ncclGroupStart();
  if (state) refusal = state;
  groups[operation.comm].push_back(operation);
  ncclResult_t result = ncclGroupEnd();
  return result ? result : state;
}

extern "C" {

void cuda_mock_fail_next_collective(long fault) { next_fault = Fault(fault); }

ncclResult_t ncclGroupStart() {
  depth++;
  return ncclSuccess;
}

ncclResult_t ncclGroupEnd() {
  if (!depth) return ncclInvalidUsage;
  if (--depth) return ncclSuccess;
  auto started = std::exchange(jobs, {});
  for (auto& [comm, group] : std::exchange(groups, {}))
    started.push_back({comm, comm->is_blocking, std::bind(connect_and_launch, comm, group, next_fault.exchange({}))});
  return refusal ? std::exchange(refusal, ncclSuccess) : start(started);
}
}
