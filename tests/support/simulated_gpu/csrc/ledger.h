// The device memory of all processes that share the simulated GPUs. ledger.py describes the files.
#pragma once

#include <fcntl.h>
#include <sys/file.h>
#include <unistd.h>

#include <filesystem>

#include "streams.h"

namespace sim {

struct File {
  int descriptor;
  explicit File(const char* path) : descriptor(open(path, O_RDONLY | O_CLOEXEC)) {}
  ~File() { close(descriptor); }
};

// The caller of each method holds the mutex.
struct Ledger {
  int64_t held[DEVICES_MAX] = {};
  std::filesystem::path path;
  int file = -1;

  void join() {
    const char* folder = getenv("SIMULATED_GPU_LEDGER");
    if (!folder) return;
    path = std::filesystem::path(folder) / std::to_string(getpid());
    std::filesystem::create_directories(folder);
    file = open(path.c_str(), O_WRONLY | O_CREAT | O_TRUNC | O_CLOEXEC, 0600);
    TORCH_CHECK(file >= 0 && flock(file, LOCK_EX) == 0, "cannot create ", path.string());
  }

  int64_t used_by_all(int device) {
    if (file < 0) return held[device];
    int64_t total = 0, bytes;
    for (auto& entry : std::filesystem::directory_iterator(path.parent_path())) {
      File other(entry.path().c_str());
      bool alive = flock(other.descriptor, LOCK_SH | LOCK_NB) != 0;
      if (alive && pread(other.descriptor, &bytes, sizeof bytes, device * sizeof bytes) == sizeof bytes) total += bytes;
    }
    return total;
  }

  // Takes memory, or returns it if `bytes` is negative. False if the device has too little left.
  bool charge(int device, int64_t bytes) {
    std::optional<File> folder;
    if (const char* capacity = getenv("SIMULATED_GPU_CAPACITY"); capacity && bytes > 0) {
      if (file >= 0) flock(folder.emplace(path.parent_path().c_str()).descriptor, LOCK_EX);
      if (used_by_all(device) + bytes > atol(capacity)) return false;
    }
    held[device] += bytes;
    TORCH_CHECK(file < 0 || pwrite(file, held, sizeof held, 0) == sizeof held, "cannot write ", path.string());
    return true;
  }
};
inline Ledger& ledger = *new Ledger;

}  // namespace sim
