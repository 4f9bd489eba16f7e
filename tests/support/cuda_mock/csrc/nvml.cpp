// NVML, for torch and for nvidia-ml-py. No wheel of torch's has its header, so the types are declared here.
#include <cuda_runtime_api.h>
#include <unistd.h>

#include <cstring>
#include <fstream>
#include <utility>

#include "machine.h"

using namespace mock;

namespace {

enum Result { SUCCESS = 0, INVALID_ARGUMENT = 2, NOT_SUPPORTED = 3, INSUFFICIENT_SIZE = 7, TIMEOUT = 10 };
constexpr unsigned FIELD_RECOVERY_ACTION = 230, TYPE_UNSIGNED = 1, MODE_EXCLUSIVE_PROCESS = 3, EVENT_XID = 8,
                   NVLINKS = 2;
using Handle = long;  // the GPU's index plus one

int gpu_of_handle(Handle handle) { return handle - 1; }

}  // namespace

struct NvmlMemory {
  size_t total, free, used;
};

struct NvmlProcess {
  unsigned pid;
  size_t bytes;
  unsigned instances[2];
};

struct NvmlField {
  unsigned id, scope;
  long timestamp, latency;
  unsigned type, result;
  unsigned long value;
};

struct NvmlEvent {
  Handle device;
  unsigned long type, data;
};

extern "C" {

int nvmlInit() { return SUCCESS; }
int nvmlInit_v2() { return SUCCESS; }
int nvmlInitWithFlags(unsigned) { return SUCCESS; }
int nvmlShutdown() { return SUCCESS; }

int nvmlSystemGetCudaDriverVersion_v2(int* out) {
  *out = CUDART_VERSION;
  return SUCCESS;
}

int nvmlDeviceGetCount_v2(int* out) {
  *out = gpu_count();
  return SUCCESS;
}

int nvmlDeviceGetHandleByIndex_v2(int gpu, Handle* out) {
  *out = gpu + 1;
  return gpu < gpu_count() ? SUCCESS : INVALID_ARGUMENT;
}

int nvmlDeviceGetHandleByUUID(const char* uuid, Handle* out) {
  return nvmlDeviceGetHandleByIndex_v2(atoi(uuid + strlen("GPU-")), out);
}

int nvmlDeviceGetHandleByPciBusId_v2(const char* address, Handle* out) {
  return nvmlDeviceGetHandleByIndex_v2(strtol(strchr(address, ':') + 1, nullptr, 16) - 0xe0, out);
}

int nvmlDeviceGetIndex(Handle handle, int* out) {
  *out = gpu_of_handle(handle);
  return SUCCESS;
}

int nvmlDeviceGetUUID(Handle handle, char* out, unsigned size) {
  snprintf(out, size, "GPU-%08d-0000-0000-0000-000000000000", gpu_of_handle(handle));
  return SUCCESS;
}

int nvmlDeviceGetMemoryInfo(Handle handle, NvmlMemory* out) {
  size_t used = memory_used(gpu_of_handle(handle));
  *out = {capacity(), capacity() - used, used};
  return SUCCESS;
}

int nvmlDeviceGetComputeRunningProcesses_v3(Handle handle, unsigned* count, NvmlProcess* out) {
  auto found = memory_by_process(gpu_of_handle(handle));
  if (std::exchange(*count, found.size()) < found.size()) return INSUFFICIENT_SIZE;
  for (auto [pid, bytes] : found) *out++ = {unsigned(pid), bytes};
  return SUCCESS;
}

// torch calls this older version only for the text of an out-of-memory error.
int nvmlDeviceGetComputeRunningProcesses(Handle, unsigned* count, void*) {
  *count = 0;
  return SUCCESS;
}

// ---- health

int nvmlDeviceGetUtilizationRates(Handle handle, unsigned* percent) {
  *percent = 100 * has_tasks(gpu_of_handle(handle));
  return SUCCESS;
}

int nvmlDeviceGetComputeMode(Handle handle, unsigned* out) {
  *out = has_fault(gpu_of_handle(handle), "exclusive") ? MODE_EXCLUSIVE_PROCESS : 0;
  return SUCCESS;
}

int nvmlDeviceGetFieldValues(Handle handle, int count, NvmlField* fields) {
  for (NvmlField* field = fields; field < fields + count; field++) {
    field->result = field->id == FIELD_RECOVERY_ACTION ? SUCCESS : NOT_SUPPORTED;
    field->type = TYPE_UNSIGNED;
    field->value = has_fault(gpu_of_handle(handle), "reset");
  }
  return SUCCESS;
}

int nvmlDeviceGetNvLinkState(Handle handle, unsigned link, unsigned* is_active) {
  *is_active = link == 0 || !has_fault(gpu_of_handle(handle), "nvlink");
  return link < NVLINKS ? SUCCESS : INVALID_ARGUMENT;
}

int nvmlEventSetWait_v2(void*, NvmlEvent* out, unsigned timeout_ms) {
  for (unsigned waited_ms = 0; waited_ms <= timeout_ms; waited_ms += 100) {
    for (int gpu = 0; gpu < gpu_count(); gpu++) {
      auto path = shared_file("xid." + std::to_string(gpu));
      *out = {gpu + 1, EVENT_XID};
      if (std::ifstream(path) >> out->data && unlink(path.c_str()) == 0) return SUCCESS;
    }
    usleep(100'000);
  }
  return TIMEOUT;
}

int nvmlEventSetCreate(void**) { return SUCCESS; }
int nvmlDeviceRegisterEvents() { return SUCCESS; }
int nvmlDeviceGetNvLinkRemoteDeviceType() { return NOT_SUPPORTED; }
int nvmlDeviceGetNvLinkRemotePciInfo_v2() { return NOT_SUPPORTED; }
int nvmlDeviceGetGpuFabricInfoV() { return NOT_SUPPORTED; }
}
