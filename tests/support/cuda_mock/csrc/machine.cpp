#include "machine.h"

#include <dirent.h>
#include <fcntl.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <unistd.h>

#include <cstring>
#include <fstream>
#include <mutex>

namespace mock {
namespace {
const char* kept_folder;
std::mutex charging;
long charged[GPUS_MAX];

// A process's memory on a GPU is the size of this sparse file, while the process lives. It begins with the task count.
int open_ledger(int gpu, int pid) {
  auto path = shared_file("memory." + std::to_string(gpu) + "." + std::to_string(pid));
  return open(path.c_str(), O_CREAT | O_RDWR | O_CLOEXEC, 0600);
}
}  // namespace

long setting(const char* name, long otherwise) {
  const char* text = getenv((std::string("CUDA_MOCK_") + name).c_str());
  return text ? atol(text) : otherwise;
}

void keep_folder() { kept_folder = strdup(getenv("CUDA_MOCK_DIR")); }

std::string shared_file(const std::string& name) {
  return std::string(kept_folder ? kept_folder : getenv("CUDA_MOCK_DIR")) + "/" + name;
}

bool is_alive(int pid) {
  std::string status;
  getline(std::ifstream("/proc/" + std::to_string(pid) + "/stat"), status);
  return !status.empty() && status[status.rfind(')') + 2] != 'Z';
}

int gpu_count() { return setting("GPUS", 4); }

size_t capacity() { return setting("MIB", 16384) << 20; }

bool has_fault(int gpu, const char* fault) {
  return access(shared_file(fault + ("." + std::to_string(gpu))).c_str(), F_OK) == 0;
}

bool charge(int gpu, long bytes) {
  std::lock_guard lock(charging);
  if (bytes > 0 && memory_used(gpu) + bytes > capacity()) return false;
  charged[gpu] += bytes;
  int file = open_ledger(gpu, getpid());
  bool written = ftruncate(file, charged[gpu]) == 0;
  close(file);
  return written;
}

std::map<int, size_t> memory_by_process(int gpu) {
  std::map<int, size_t> found;
  DIR* folder = opendir(shared_file("").c_str());
  if (!folder) return found;
  while (dirent* entry = readdir(folder)) {
    int index, pid;
    struct stat file;
    if (sscanf(entry->d_name, "memory.%d.%d", &index, &pid) != 2 || index != gpu || !is_alive(pid)) continue;
    if (fstatat(dirfd(folder), entry->d_name, &file, 0) == 0) found[pid] = file.st_size;
  }
  closedir(folder);
  return found;
}

size_t memory_used(int gpu) {
  size_t sum = 0;
  for (auto [pid, bytes] : memory_by_process(gpu)) sum += bytes;
  return std::min(sum, capacity());
}

std::atomic<int>* map_task_count(int gpu) {
  int file = open_ledger(gpu, getpid());
  void* count = mmap(nullptr, sizeof(int), PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
  madvise(count, sizeof(int), MADV_RANDOM);
  close(file);
  return (std::atomic<int>*)count;
}

bool has_tasks(int gpu) {
  for (auto [pid, bytes] : memory_by_process(gpu)) {
    int file = open_ledger(gpu, pid), count = 0;
    bool found = read(file, &count, sizeof count) > 0 && count;
    close(file);
    if (found) return true;
  }
  return false;
}

}  // namespace mock

// Programs recognize a host with GPUs by this file.
extern "C" int stat64(const char* path, struct stat64* out) {
  return fstatat64(AT_FDCWD, strcmp(path, "/dev/nvidiactl") ? path : "/dev/null", out, 0);
}
