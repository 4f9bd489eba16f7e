// Kernels that were compiled for a GPU. Only that of torch.cuda._sleep() runs, at 1 GHz. Any other is an error that
// names it, because operators.cpp should have replaced it.
#include <cstring>
#include <mutex>
#include <set>
#include <thread>
#include <vector>

#include "runtime.h"

using namespace mock;

namespace {

thread_local cudaStream_t configured_stream;
auto& names = *new std::vector<std::pair<const void*, const char*>>;

const char* name_of(const void* stub) {
  for (auto [known, name] : names)
    if (known == stub) return name;
  return "?";
}

bool is_first_launch(const std::string& name) {
  static std::mutex mutex;
  static auto& loaded = *new std::set<std::string>;
  std::lock_guard lock(mutex);
  return loaded.insert(name).second;
}

}  // namespace

void mock::load_kernel(const std::string& name) {
  static const bool is_lazy = setting("LAZY_LOADING", 0);
  if (is_lazy && is_first_launch(name)) wait_for_device();
}

extern "C" {

cudaError_t cudaLaunchKernel(const void* stub, dim3, dim3, void** arguments, size_t, cudaStream_t stream) {
  TRY(use_context());
  if (!strstr(name_of(stub), "spin_kernel")) {
    fprintf(stderr, "cuda_mock: no replacement for the kernel %.300s\n", name_of(stub));
    return report(cudaErrorNoKernelImageForDevice);
  }
  std::chrono::nanoseconds duration(*(int64_t*)arguments[0]);
  launch(stream, [duration] { std::this_thread::sleep_for(duration); });
  return cudaSuccess;
}

cudaError_t cudaLaunchHostFunc(cudaStream_t stream, cudaHostFn_t function, void* data) {
  TRY(use_context());
  launch(stream, [=] { function(data); });
  return cudaSuccess;
}

// ---- the calls that nvcc generates

cudaError_t __cudaLaunchKernel(const void* stub, dim3 grid, dim3 block, void** arguments, size_t shared,
                               cudaStream_t stream) {
  return cudaLaunchKernel(stub, grid, block, arguments, shared, stream);
}

unsigned __cudaPushCallConfiguration(dim3, dim3, size_t, cudaStream_t stream) {
  configured_stream = stream;
  return 0;
}

int __cudaPopCallConfiguration(dim3*, dim3*, size_t*, cudaStream_t* stream) {
  *stream = configured_stream;
  return 0;
}

int __cudaGetKernel(const void** out, const void* stub) {
  *out = stub;
  return 0;
}

void** __cudaRegisterFatBinary(void*) {
  static void* handle;
  return &handle;
}

void __cudaRegisterFunction(void**, const char* stub, char*, const char* name) { names.emplace_back(stub, name); }
void __cudaRegisterFatBinaryEnd(void**) {}
void __cudaUnregisterFatBinary(void**) {}
void __cudaRegisterVar() {}
}
