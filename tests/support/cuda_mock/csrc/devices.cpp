// The driver's start, contexts and errors.
#include <dlfcn.h>
#include <pthread.h>

#include <cstring>
#include <mutex>
#include <sstream>

#include "runtime.h"

namespace mock {

thread_local int current_device;
std::atomic<cudaError_t> sticky_error;

namespace {
thread_local cudaError_t last_error;
bool is_forked;
int visible[GPUS_MAX], visible_count;
std::atomic<bool> has_context[GPUS_MAX];

void find_visible_devices() {
  const char* chosen = getenv("CUDA_VISIBLE_DEVICES");
  std::stringstream names(chosen ? chosen : "0,1,2,3,4,5,6,7");
  for (std::string name; visible_count < GPUS_MAX && getline(names, name, ',');) {
    int gpu = atoi(name.c_str() + (name.starts_with("GPU-") ? 4 : 0));
    if (gpu < 0 || gpu >= gpu_count()) break;
    visible[visible_count++] = gpu;
  }
}

cudaError_t create_context() {
  static std::mutex creating;
  std::lock_guard lock(creating);
  int gpu = gpu_of(current_device);
  if (has_context[current_device]) return cudaSuccess;
  if (has_fault(gpu, "ecc")) return cudaErrorECCUncorrectable;
  if (has_fault(gpu, "busy")) return cudaErrorDevicesUnavailable;
  if (!charge(gpu, setting("CONTEXT_MIB", 500) << 20)) return cudaErrorMemoryAllocation;
  has_context[current_device] = true;
  return cudaSuccess;
}

int not_implemented() {
  fprintf(stderr, "cuda_mock: a driver call is not implemented\n");
  return cudaErrorNotSupported;
}
}  // namespace

cudaError_t report(cudaError_t error) {
  if (error) last_error = error;
  return error;
}

cudaError_t start_driver() {
  static std::once_flag once;
  if (is_forked) return cudaErrorInitializationError;
  std::call_once(once, [] {
    keep_folder();
    find_visible_devices();
    pthread_atfork(nullptr, nullptr, [] { is_forked = true; });
  });
  return visible_count ? cudaSuccess : cudaErrorNoDevice;
}

cudaError_t use_context() {
  TRY(start_driver());
  if (!has_context[current_device]) TRY(create_context());
  return sticky_error;
}

int gpu_of(int device) { return visible[device]; }

}  // namespace mock

using namespace mock;

extern "C" {

void cuda_mock_fail_context() { sticky_error = cudaErrorECCUncorrectable; }

cudaError_t cudaPeekAtLastError() { return sticky_error ? sticky_error.load() : last_error; }

cudaError_t cudaGetLastError() {
  cudaError_t error = cudaPeekAtLastError();
  last_error = cudaSuccess;
  return error;
}

cudaError_t cudaDriverGetVersion(int* out) {
  *out = CUDART_VERSION;
  return cudaSuccess;
}

cudaError_t cudaRuntimeGetVersion(int* out) { return cudaDriverGetVersion(out); }

cudaError_t cudaGetDeviceCount(int* out) {
  *out = 0;
  TRY(start_driver());
  *out = visible_count;
  return cudaSuccess;
}

cudaError_t cudaGetDevice(int* out) {
  TRY(start_driver());
  *out = current_device;
  return cudaSuccess;
}

// Since CUDA 12, this creates a context.
cudaError_t cudaSetDevice(int device) {
  TRY(start_driver());
  if (device < 0 || device >= visible_count) return report(cudaErrorInvalidDevice);
  current_device = device;
  return report(create_context());
}

cudaError_t cudaGetDeviceProperties(cudaDeviceProp* out, int device) {
  TRY(start_driver());
  *out = {};
  strcpy(out->name, "Mock GPU");
  out->uuid.bytes[3] = gpu_of(device);
  out->pciBusID = 0xe0 + gpu_of(device);
  out->major = 8;
  out->totalGlobalMem = capacity();
  out->multiProcessorCount = 108;
  out->warpSize = 32;
  out->maxThreadsPerBlock = 1024;
  out->maxThreadsPerMultiProcessor = 2048;
  out->unifiedAddressing = 1;
  return cudaSuccess;
}

cudaError_t cudaDeviceGetAttribute(int* out, cudaDeviceAttr, int) {
  *out = 0;
  return report(start_driver());
}

cudaError_t cudaDeviceCanAccessPeer(int* out, int, int) {
  *out = 0;
  return cudaSuccess;
}

// ---- the driver API, whose error codes have the runtime's numbers

cudaError_t cudaGetDriverEntryPointByVersion(const char* name, void** out, unsigned, unsigned long long,
                                             cudaDriverEntryPointQueryResult* status) {
  *out = dlsym(RTLD_DEFAULT, name);
  if (!*out) *out = (void*)not_implemented;
  if (status) *status = cudaDriverEntryPointSuccess;
  return cudaSuccess;
}

#if CUDART_VERSION < 13000
cudaError_t cudaGetDriverEntryPoint(const char* name, void** out, unsigned long long flags,
                                    cudaDriverEntryPointQueryResult* status) {
  return cudaGetDriverEntryPointByVersion(name, out, CUDART_VERSION, flags, status);
}
#endif

int cuDeviceGet(int* out, int device) {
  *out = device;
  return cudaSuccess;
}

int cuDeviceGetAttribute(int* out, int, int) {
  *out = 0;
  return cudaSuccess;
}

int cuDevicePrimaryCtxGetState(int device, unsigned* flags, int* active) {
  *flags = 0;
  *active = has_context[device];
  return is_forked ? cudaErrorInitializationError : cudaSuccess;
}

int cuCtxGetCurrent(void** out) {
  *out = has_context[current_device] ? &has_context[current_device] : nullptr;
  return cudaSuccess;
}

int cuGetErrorString(int, const char** out) {
  *out = "error of the mock driver";
  return cudaSuccess;
}

int cuInit(unsigned) { return start_driver(); }
int cuThreadExchangeStreamCaptureMode(int*) { return cudaSuccess; }
int cuLogsRegisterCallback() { return cudaSuccess; }
int cuLogsUnregisterCallback() { return cudaSuccess; }
}
