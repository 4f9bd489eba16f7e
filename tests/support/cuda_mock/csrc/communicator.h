// NCCL over one mapped file for each communicator. It takes the strictest reading of NCCL's rules:
//
// - Two ranks on one GPU are refused, unless their processes differ in $NCCL_HOSTID, which is read once.
// - Creating a communicator, and the first use of a link, wait for the peers.
// - An operation is a kernel on the caller's stream. A send ends only when it has been received.
// - A device runs the kernels of all its communicators one at a time, in the order of their launch.
// - A dead peer, or a message of the wrong size, causes no error. The kernel just never ends.
// - An abort ends the kernels without an error, and leaves finite garbage. It waits for the entire device.
#pragma once

// nccl.h includes these three, which need headers that no wheel has.
#define __CUDA_FP16_H__
#define __CUDA_BF16_H__
#define __CUDA_FP8_H__
#include <nccl.h>

#include <vector>

#include "runtime.h"

namespace mock {

constexpr size_t RING_BYTES = 1 << 18;
constexpr int SPLITS_MAX = 64;

// The messages from one rank to another.
struct Ring {
  std::atomic<size_t> written, read;
  std::atomic<bool> has_sender, has_receiver;
  char bytes[RING_BYTES];
};

struct Member {
  std::atomic<int> pid, gpu, splits;
  std::atomic<size_t> host;
  std::atomic<bool> is_closed, has_used_collectives;
  struct {
    int color, key;
  } choices[SPLITS_MAX];
};

struct SharedState {
  std::atomic<int> changes;  // a futex
  Member members[GPUS_MAX];
  Ring rings[2][GPUS_MAX][GPUS_MAX];  // [is collective][from][to]
};

enum class Fault { NONE, KILL, DROP, STALL, SLOW, REFUSE };  // FAULTS in controls.py

}  // namespace mock

struct ncclComm {
  std::string name;
  int rank, size, device;
  bool is_blocking;
  mock::SharedState* shared;
  std::atomic<bool> is_aborted, has_memory;
  std::atomic<int> running_jobs;
  std::atomic<ncclResult_t> state, link_error;
  std::atomic<mock::Fault> fault;

  mock::Member& member(int index) { return shared->members[index]; }
  // A peer that is gone is an error between hosts: with another $NCCL_HOSTID, or with $CUDA_MOCK_NETWORK.
  bool reports_loss_of(int peer);
  void announce_change();
  // Sleeps briefly, unless `changes` no longer has the value `seen`.
  void await_change(int seen);
  // Blocks until `is_ready`, which depends on this peer.
  ncclResult_t meet(int peer, const std::function<bool()>& is_ready);
};

namespace mock {

// A message is its size, followed by its bytes.
struct Transfer {
  bool sends;
  int peer;
  char* data;
  size_t bytes;
  size_t header = 0, moved = 0;
  bool is_done = false;
};

struct Operation {
  ncclComm_t comm;
  cudaStream_t stream;
  bool is_collective;
  std::vector<Transfer> transfers;
  Kernel finish;
};

// The work of a call on the host. That of a non-blocking communicator continues in a thread.
struct Job {
  ncclComm_t comm;
  bool is_blocking;
  std::function<ncclResult_t()> run;
};

// These start at the end of the outermost group.
ncclResult_t submit(Job job);
ncclResult_t submit(Operation operation);

}  // namespace mock
