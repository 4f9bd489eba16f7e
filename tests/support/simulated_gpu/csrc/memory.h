// Device memory and page-locked host memory.
//
// Device memory is one memfd that is mapped twice. Tensors point into the mapping without access rights, so the host
// gets a SIGSEGV if it touches them; kernels use the other mapping. New blocks hold NaN. Like CUDA's caching allocator,
// a freed block goes to the next allocation on its stream at once, unless record_stream() holds it back. It counts as
// used in the ledger until empty_cache().
#pragma once

#include <c10/core/CachingDeviceAllocator.h>
#include <pthread.h>
#include <sys/mman.h>
#include <unistd.h>

#include <atomic>
#include <map>

#include "ledger.h"

namespace sim {

constexpr auto TYPE = c10::DeviceType::PrivateUse1;
constexpr size_t HEAP_BYTES = size_t(16) << 30;
constexpr size_t ALIGNMENT = 512;
constexpr int PINNED = -1;  // in place of a stream

struct Block {
  size_t bytes;
  int stream;
  std::vector<int> recorded_streams;
  std::vector<Position> busy_until;
  bool charged = true;
};

struct Memory {
  char* tensor_view = nullptr;
  char* kernel_view = nullptr;
  size_t used = 0;
  std::map<void*, Block> blocks;
  std::multimap<std::pair<int, size_t>, void*> free_blocks;  // by stream and size
  std::map<const char*, size_t> pinned;
  std::atomic<int> contexts = 0;  // a bit for each device that this process has used
  bool bad_fork = false;
};
inline Memory& memory = *new Memory;

// Like CUDA, the simulation starts at its first use, and cannot be used in a fork of a process that has started it.
inline void create_context(int device) {
  TORCH_CHECK(!memory.bad_fork, "Cannot re-initialize the simulated GPU in a forked subprocess");
  static std::once_flag once;
  std::call_once(once, [] {
    int file = memfd_create("simulated-gpu", MFD_CLOEXEC);
    TORCH_CHECK(file >= 0 && ftruncate(file, HEAP_BYTES) == 0, "cannot create the simulated GPU's memory");
    memory.tensor_view = (char*)mmap(nullptr, HEAP_BYTES, PROT_NONE, MAP_SHARED, file, 0);
    memory.kernel_view = (char*)mmap(nullptr, HEAP_BYTES, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    close(file);
    ledger.join();
    pthread_atfork([] { streams.mutex.lock(); }, [] { streams.mutex.unlock(); }, [] {
      streams.mutex.unlock();
      memory.bad_fork = true;
      close(std::exchange(ledger.file, -1));
    });
  });
  memory.contexts |= 1 << device;
}

// The address at which a kernel reaches `pointer`.
inline char* accessible(const void* pointer) {
  auto* address = (char*)pointer;
  bool on_device = memory.tensor_view && address >= memory.tensor_view && address < memory.tensor_view + HEAP_BYTES;
  return on_device ? memory.kernel_view + (address - memory.tensor_view) : address;
}

// The caller holds the mutex.
inline void empty_cache() {
  for (auto& [key, pointer] : memory.free_blocks)
    if (auto& block = memory.blocks[pointer]; block.stream != PINNED && std::exchange(block.charged, false))
      ledger.charge(streams.all[block.stream].device, -block.bytes);
}

// The caller holds the mutex.
inline void charge_block(size_t bytes, int stream) {
  int device = streams.all[stream].device;
  if (ledger.charge(device, bytes)) return;
  empty_cache();
  TORCH_CHECK_WITH(OutOfMemoryError, ledger.charge(device, bytes), "the simulated GPU is out of memory");
}

inline void* allocate_block(size_t bytes, int stream) {
  if (!bytes) return nullptr;
  bytes = (bytes + ALIGNMENT - 1) / ALIGNMENT * ALIGNMENT;
  Lock lock(streams.mutex);
  for (auto [entry, end] = memory.free_blocks.equal_range({stream, bytes}); entry != end; ++entry) {
    void* pointer = entry->second;
    auto& busy_until = memory.blocks[pointer].busy_until;
    if (std::all_of(busy_until.begin(), busy_until.end(), reached)) {
      if (!memory.blocks[pointer].charged) charge_block(bytes, stream);
      memory.blocks[pointer].charged = true;
      busy_until.clear();
      memory.free_blocks.erase(entry);
      return pointer;
    }
  }
  char* pointer;
  if (stream == PINNED) {
    pointer = (char*)aligned_alloc(ALIGNMENT, bytes);
    memory.pinned[pointer] = bytes;
  } else {
    TORCH_CHECK_WITH(OutOfMemoryError, memory.used + bytes <= HEAP_BYTES, "the simulated GPU is out of memory");
    charge_block(bytes, stream);
    pointer = memory.tensor_view + std::exchange(memory.used, memory.used + bytes);
  }
  memset(accessible(pointer), 0xff, bytes);
  memory.blocks[pointer] = {bytes, stream, {}, {}};
  return pointer;
}

inline void free_block(void* pointer) {
  if (!pointer) return;
  Lock lock(streams.mutex);
  auto& block = memory.blocks[pointer];
  for (int stream : block.recorded_streams) block.busy_until.push_back({stream, streams.all[stream].launched});
  block.recorded_streams.clear();
  memory.free_blocks.insert({{block.stream, block.bytes}, pointer});
}

inline void record_stream(const void* pointer, int stream) {
  Lock lock(streams.mutex);
  auto entry = memory.blocks.upper_bound((void*)pointer);
  if (entry == memory.blocks.begin()) return;
  auto& [start, block] = *--entry;
  if (pointer < (char*)start + block.bytes) block.recorded_streams.push_back(stream);
}

inline bool is_pinned(const void* pointer) {
  Lock lock(streams.mutex);
  auto entry = memory.pinned.upper_bound((const char*)pointer);
  if (entry == memory.pinned.begin()) return false;
  auto& [start, bytes] = *--entry;
  return pointer < start + bytes;
}

struct DeviceAllocator : c10::DeviceAllocator {
  c10::DataPtr allocate(size_t bytes) override {
    create_context(current_device);
    void* pointer = allocate_block(bytes, current_stream[current_device]);
    return {pointer, pointer, free_block, c10::Device(TYPE, current_device)};
  }
  void copy_data(void* target, const void* source, size_t bytes) const override {
    launch(current_stream[current_device], [=] { memcpy(accessible(target), accessible(source), bytes); });
  }
  void recordStream(const c10::DataPtr& data, c10::Stream stream) override { record_stream(data.get(), stream.id()); }
  bool initialized() override { return true; }
  void emptyCache(c10::MempoolId_t) override {
    Lock lock(streams.mutex);
    empty_cache();
  }
  c10::CachingDeviceAllocator::DeviceStats getDeviceStats(c10::DeviceIndex) override { return {}; }
  void resetAccumulatedStats(c10::DeviceIndex) override {}
  void resetPeakStats(c10::DeviceIndex) override {}
};
inline DeviceAllocator& device_allocator = *new DeviceAllocator;

struct PinnedAllocator : c10::Allocator {
  c10::DataPtr allocate(size_t bytes) override {
    void* pointer = allocate_block(bytes, PINNED);
    return {pointer, pointer, free_block, c10::Device(c10::kCPU)};
  }
  void copy_data(void* target, const void* source, size_t bytes) const override { memcpy(target, source, bytes); }
};
inline PinnedAllocator& pinned_allocator = *new PinnedAllocator;

}  // namespace sim
