// Creates, splits and ends NCCL's communicators.
#include "communicator.h"

#include <fcntl.h>
#include <linux/futex.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <unistd.h>

#include <climits>
#include <random>
#include <set>

using namespace mock;

static size_t own_host() {
  static const size_t host = std::hash<std::string>()(getenv("NCCL_HOSTID") ?: "");
  return host;
}

bool ncclComm::reports_loss_of(int peer) {
  static const bool has_network = setting("NETWORK", 0);
  bool is_remote = has_network || (member(peer).pid && member(peer).host != own_host());
  return is_remote && (member(peer).is_closed || (member(peer).pid && !is_alive(member(peer).pid)));
}

void ncclComm::announce_change() {
  shared->changes++;
  syscall(SYS_futex, &shared->changes, FUTEX_WAKE, INT_MAX);
}

void ncclComm::await_change(int seen) {
  timespec longest{.tv_nsec = 20'000'000};
  syscall(SYS_futex, &shared->changes, FUTEX_WAIT, seen, &longest);
}

ncclResult_t ncclComm::meet(int peer, const std::function<bool()>& is_ready) {
  while (true) {
    int seen = shared->changes;
    bool is_lost = reports_loss_of(peer);
    if (is_ready()) return ncclSuccess;
    if (is_aborted) return ncclInternalError;
    if (is_lost) return ncclRemoteError;
    await_change(seen);
  }
}

namespace {

constexpr long PEER_BYTES = 1 << 20;  // of device memory, outside torch's allocator
std::atomic<long> created, closed, to_hold, held;

ncclComm_t create(const std::string& name, int rank, int size, int device, bool is_blocking) {
  int file = open(shared_file("nccl." + name).c_str(), O_CREAT | O_RDWR | O_CLOEXEC, 0600);
  if (ftruncate(file, sizeof(SharedState))) abort();
  auto* shared = (SharedState*)mmap(nullptr, sizeof(SharedState), PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
  madvise(shared, sizeof(SharedState), MADV_RANDOM);  // Most of the file is never used, so do not read ahead.
  close(file);
  created++;
  return new ncclComm{name, rank, size, device, is_blocking, shared};
}

void wait_while_held() {
  if (to_hold-- <= 0) return;
  held++;
  while (held) usleep(1000);
}

ncclResult_t join(ncclComm_t comm) {
  if (cudaSetDevice(comm->device)) return ncclUnhandledCudaError;
  wait_while_held();
  comm->member(comm->rank).gpu = gpu_of(comm->device);
  comm->member(comm->rank).host = own_host();
  comm->member(comm->rank).pid = getpid();
  comm->announce_change();
  std::set<std::pair<size_t, int>> gpus;
  for (int peer = 0; peer < comm->size; peer++) {
    if (auto error = comm->meet(peer, [&] { return comm->member(peer).pid != 0; })) return error;
    if (!gpus.emplace(comm->member(peer).host, comm->member(peer).gpu).second) {
      fprintf(stderr, "cuda_mock: NCCL: two ranks on one GPU\n");
      return ncclInvalidUsage;
    }
  }
  unlink(shared_file("nccl." + comm->name).c_str());
  comm->has_memory = charge(gpu_of(comm->device), PEER_BYTES * (comm->size - 1));
  return comm->has_memory ? ncclSuccess : ncclUnhandledCudaError;
}

ncclResult_t split(ncclComm_t parent, int color, int key, bool is_blocking, ncclComm_t* out) {
  Member& own = parent->member(parent->rank);
  int round = own.splits;
  own.choices[round % SPLITS_MAX] = {color, key};
  own.splits++;
  parent->announce_change();
  int rank = 0, size = 0;
  for (int peer = 0; peer < parent->size; peer++) {
    if (auto error = parent->meet(peer, [&] { return parent->member(peer).splits > round; })) return error;
    auto choice = parent->member(peer).choices[round % SPLITS_MAX];
    if (choice.color != color) continue;
    size++;
    rank += std::pair(choice.key, peer) < std::pair(key, parent->rank);
  }
  if (color == NCCL_SPLIT_NOCOLOR) return ncclSuccess;
  auto name = parent->name + "." + std::to_string(round) + "." + std::to_string(color);
  *out = create(name, rank, size, parent->device, is_blocking);
  return join(*out);
}

ncclResult_t release(ncclComm_t comm) {
  current_device = comm->device;
  wait_for_device();
  if (comm->has_memory.exchange(false)) charge(gpu_of(comm->device), -PEER_BYTES * (comm->size - 1));
  closed += !comm->member(comm->rank).is_closed.exchange(true);
  return ncclSuccess;
}

}  // namespace

extern "C" {

long cuda_mock_communicators_created() { return created; }
long cuda_mock_communicators_open() { return created - closed; }
long cuda_mock_connections_held() { return held; }

void cuda_mock_hold_connections(long count) {
  to_hold = count;
  held = 0;
}

ncclResult_t ncclGetUniqueId(ncclUniqueId* id) {
  *id = {};
  sprintf(id->internal, "%d-%08x", getpid(), std::random_device()());
  return ncclSuccess;
}

ncclResult_t ncclCommInitRankConfig(ncclComm_t* out, int size, ncclUniqueId id, int rank, ncclConfig_t* config) {
  if (start_driver()) return ncclUnhandledCudaError;
  if (size > GPUS_MAX) return ncclInvalidArgument;
  ncclComm_t comm = *out = create(id.internal, rank, size, current_device, !config || config->blocking);
  return submit(Job{comm, comm->is_blocking, [=] { return join(comm); }});
}

ncclResult_t ncclCommInitRank(ncclComm_t* out, int size, ncclUniqueId id, int rank) {
  return ncclCommInitRankConfig(out, size, id, rank, nullptr);
}

ncclResult_t ncclCommSplit(ncclComm_t comm, int color, int key, ncclComm_t* out, ncclConfig_t* config) {
  bool is_blocking = config ? config->blocking : comm->is_blocking;
  *out = nullptr;
  return submit(Job{comm, comm->is_blocking, [=] { return split(comm, color, key, is_blocking, out); }});
}

ncclResult_t ncclCommDestroy(ncclComm_t comm) {
  if (!comm) return ncclSuccess;
  while (comm->running_jobs) usleep(1000);
  return submit(Job{comm, true, [=] { return release(comm); }});
}

ncclResult_t ncclCommRevoke(ncclComm_t comm, int) {
  comm->is_aborted = true;
  comm->announce_change();
  return ncclSuccess;
}

ncclResult_t ncclCommAbort(ncclComm_t comm) {
  if (comm) ncclCommRevoke(comm, 0);
  return ncclCommDestroy(comm);
}

ncclResult_t ncclCommGetAsyncError(ncclComm_t comm, ncclResult_t* out) {
  if (!comm) return ncclInvalidArgument;
  if (comm->state == ncclInProgress) usleep(100);  // torch spins on this call, and the tests have few cores.
  *out = comm->state;
  if (*out == ncclSuccess) *out = comm->link_error;
  return ncclSuccess;
}

ncclResult_t ncclCommCount(ncclComm_t comm, int* out) {
  *out = comm->size;
  return ncclSuccess;
}

ncclResult_t ncclCommUserRank(ncclComm_t comm, int* out) {
  *out = comm->rank;
  return ncclSuccess;
}

ncclResult_t ncclCommRegister(ncclComm_t, void* buffer, size_t, void** out) {
  *out = buffer;
  return ncclSuccess;
}

ncclResult_t ncclCommDeregister(ncclComm_t, void*) { return ncclSuccess; }
ncclResult_t ncclCommFinalize(ncclComm_t) { return ncclSuccess; }
const char* ncclGetLastError(ncclComm_t) { return "(mock)"; }
}
