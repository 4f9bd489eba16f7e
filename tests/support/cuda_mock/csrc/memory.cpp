// Device memory, page-locked memory and copies. Freeing and unregistering wait for the device.
//
// Device pointers are inaccessible, so an access by the host is a SIGSEGV. Their bytes are stored SPAN higher.
#include <sys/mman.h>

#include <cstring>
#include <memory>
#include <mutex>
#include <optional>

#include "runtime.h"

using namespace mock;

namespace {

constexpr size_t SPAN = 1ull << 38, PAGE = 4096;
constexpr size_t POISONED_MAX = 20 << 20;  // This much of a new block is filled with NaNs.

struct Block {
  char* start;
  size_t bytes;
  int device;
  char* pages;  // where copies find it
};

auto& mutex = *new std::mutex;
auto& blocks = *new std::map<const void*, Block>;  // on a device, or page-locked
char* base;
size_t allocated;

bool is_on_device(const void* pointer) { return base && pointer >= base && pointer < base + SPAN; }

char* new_addresses(size_t bytes) {
  std::lock_guard lock(mutex);
  if (!base) {
    base = (char*)mmap(nullptr, 2 * SPAN, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
    madvise(base, 2 * SPAN, MADV_DONTFORK);
  }
  if (allocated + bytes > SPAN) return nullptr;
  char* start = base + allocated;
  allocated += bytes + PAGE;
  return start;
}

void add_block(void* start, size_t bytes, void* pages) {
  std::lock_guard lock(mutex);
  blocks[start] = {(char*)start, bytes, current_device, (char*)pages};
}

std::optional<Block> remove_block(void* start) {
  std::lock_guard lock(mutex);
  if (auto node = blocks.extract(start)) return node.mapped();
  return {};
}

std::optional<Block> block_of(const void* pointer) {
  std::lock_guard lock(mutex);
  auto next = blocks.upper_bound(pointer);
  if (next == blocks.begin()) return {};
  const Block& block = std::prev(next)->second;
  if (pointer >= block.start + block.bytes) return {};
  return block;
}

// Null for pageable memory.
char* address_for_copies(const void* pointer) {
  auto block = block_of(pointer);
  return block ? block->pages + ((char*)pointer - block->start) : nullptr;
}

Kind kind_of_copy(const void* target, const void* source) {
  if (is_on_device(target) == is_on_device(source)) return Kind::KERNEL;
  return is_on_device(source) ? Kind::TO_HOST : Kind::FROM_HOST;
}

}  // namespace

char* mock::accessible(const void* pointer) { return (char*)pointer + (is_on_device(pointer) ? SPAN : 0); }

extern "C" {

cudaError_t cudaMemGetInfo(size_t* free, size_t* total) {
  TRY(use_context());
  *total = capacity();
  *free = *total - memory_used(gpu_of(current_device));
  return cudaSuccess;
}

cudaError_t cudaMalloc(void** out, size_t bytes) {
  TRY(use_context());
  bytes = (bytes + PAGE - 1) / PAGE * PAGE;
  char* start = new_addresses(bytes);
  if (!start || !charge(gpu_of(current_device), bytes)) return report(cudaErrorMemoryAllocation);
  mprotect(accessible(start), bytes, PROT_READ | PROT_WRITE);
  memset(accessible(start), 0xff, std::min(bytes, POISONED_MAX));
  add_block(start, bytes, accessible(start));
  *out = start;
  return cudaSuccess;
}

cudaError_t cudaFree(void* pointer) {
  if (!pointer) return report(use_context());
  TRY(cudaDeviceSynchronize());
  Block block = remove_block(pointer).value();
  madvise(block.pages, block.bytes, MADV_DONTNEED);
  charge(gpu_of(block.device), -block.bytes);
  return cudaSuccess;
}

cudaError_t cudaHostRegister(void* pointer, size_t bytes, unsigned) {
  TRY(use_context());
  if (!bytes) return report(cudaErrorInvalidValue);
  char* start = (char*)pointer;
  if (block_of(start) || block_of(start + bytes - 1)) return report(cudaErrorHostMemoryAlreadyRegistered);
  // Copies go to the pages that are mapped now, even if the address is reused. Only a shared mapping can be duplicated.
  size_t offset = (uintptr_t)pointer % PAGE;
  char* duplicate = (char*)mremap(start - offset, 0, bytes + offset, MREMAP_MAYMOVE);
  add_block(start, bytes, duplicate == MAP_FAILED ? start : duplicate + offset);
  return cudaSuccess;
}

cudaError_t cudaHostUnregister(void* pointer) {
  TRY(cudaDeviceSynchronize());
  auto block = remove_block(pointer);
  if (!block) return report(cudaErrorHostMemoryNotRegistered);
  size_t offset = (uintptr_t)pointer % PAGE;
  if (block->pages != pointer) munmap(block->pages - offset, block->bytes + offset);
  return cudaSuccess;
}

cudaError_t cudaHostAlloc(void** out, size_t bytes, unsigned) {
  TRY(use_context());
  if (posix_memalign(out, 512, bytes)) return report(cudaErrorMemoryAllocation);
  add_block(*out, bytes, *out);
  return cudaSuccess;
}

cudaError_t cudaFreeHost(void* pointer) {
  TRY(cudaHostUnregister(pointer));
  free(pointer);
  return cudaSuccess;
}

cudaError_t cudaPointerGetAttributes(cudaPointerAttributes* out, const void* pointer) {
  TRY(start_driver());
  *out = {};
  if (auto block = block_of(pointer)) {
    out->type = is_on_device(pointer) ? cudaMemoryTypeDevice : cudaMemoryTypeHost;
    out->device = block->device;
    out->devicePointer = (void*)pointer;
  }
  return cudaSuccess;
}

// A pageable source is read before the call returns, and a pageable target makes the host wait.
cudaError_t cudaMemcpyAsync(void* target, const void* source, size_t bytes, cudaMemcpyKind, cudaStream_t stream) {
  TRY(use_context());
  for (const void* pointer : {(const void*)target, source}) {
    auto block = block_of(pointer);
    if (block && (char*)pointer + bytes > block->start + block->bytes) return report(cudaErrorInvalidValue);
  }
  char* to = address_for_copies(target);
  char* from = address_for_copies(source);
  auto staged = std::make_shared<std::string>((const char*)source, from ? 0 : bytes);
  auto copy = [=] { memmove(to ? to : target, from ? from : staged->data(), bytes); };
  launch_copy(stream, kind_of_copy(target, source), bytes, /*blocks=*/!to, copy);
  return report(sticky_error);
}

cudaError_t cudaMemcpy(void* target, const void* source, size_t bytes, cudaMemcpyKind kind) {
  TRY(cudaMemcpyAsync(target, source, bytes, kind, nullptr));
  return cudaStreamSynchronize(nullptr);
}

cudaError_t cudaMemcpyPeerAsync(void* target, int, const void* source, int, size_t bytes, cudaStream_t stream) {
  return cudaMemcpyAsync(target, source, bytes, cudaMemcpyDefault, stream);
}

cudaError_t cudaMemsetAsync(void* target, int value, size_t bytes, cudaStream_t stream) {
  TRY(use_context());
  launch(stream, [=] { memset(accessible(target), value, bytes); });
  return cudaSuccess;
}
}
