// What the parts of the mock runtime offer to each other, to the mock NCCL and to the operators.
#pragma once

#include <cuda_runtime_api.h>

#include <atomic>
#include <functional>
#include <string>

#include "machine.h"

// Returns a failed call's error, and records it for cudaGetLastError().
#define TRY(call) \
  if (cudaError_t error = (call)) return mock::report(error)

namespace mock {

// ---- devices.cpp

// As with CUDA, a new thread starts on device 0.
extern thread_local int current_device;
// The error of the first kernel that has failed. Every later call returns it.
extern std::atomic<cudaError_t> sticky_error;

cudaError_t report(cudaError_t error);
cudaError_t start_driver();
// Creates the context of the current device, if it has none.
cudaError_t use_context();
// The index on the machine of one of the visible devices.
int gpu_of(int device);

// ---- streams.cpp

// The point in a stream after its first `count` tasks.
struct Position {
  cudaStream_t stream = nullptr;
  uint64_t count = 0;
};
enum class Kind { KERNEL, EVENT, TO_HOST, FROM_HOST };
// An exception in it is a device-side assert.
using Kernel = std::function<void()>;

// Blocks while the stream's queue is full.
Position launch(cudaStream_t stream, Kernel kernel);
// If `blocks`, the host waits for the copy.
void launch_copy(cudaStream_t stream, Kind kind, long bytes, bool blocks, Kernel copy);
Position end_of(cudaStream_t stream);
// These two do not count as synchronizations of the program.
void wait_for(Position position);
void wait_for_device();

// ---- memory.cpp

// The address at which a kernel finds this memory.
char* accessible(const void* pointer);

// ---- kernels.cpp

// With $CUDA_MOCK_LAZY_LOADING, the first launch of each kernel waits for the device.
void load_kernel(const std::string& name);

}  // namespace mock
