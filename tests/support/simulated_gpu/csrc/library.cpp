// Registers the simulated GPU with torch, and exports the functions that device.py calls through ctypes.
#include <ATen/ops/_reshape_alias_native.h>
#include <ATen/ops/as_strided_native.h>
#include <ATen/ops/set_native.h>
#include <ATen/ops/unfold_native.h>
#include <ATen/ops/view_as_complex_native.h>
#include <ATen/ops/view_as_real_native.h>
#include <ATen/ops/view_native.h>
#include <torch/library.h>

#include "kernels.h"

using namespace sim;

C10_REGISTER_GUARD_IMPL(PrivateUse1, Guard);

TORCH_LIBRARY_IMPL(_, PrivateUse1, m) { m.fallback(torch::CppFunction::makeFromBoxedFunction<&fallback>()); }

TORCH_LIBRARY_IMPL(aten, PrivateUse1, m) {
  m.impl("empty.memory_format", sim::empty);
  m.impl("empty_strided", sim::empty_strided);
  m.impl("resize_", sim::resize);
  m.impl("_copy_from", sim::copy);
  m.impl("_local_scalar_dense", sim::item);
  m.impl("_has_compatible_shallow_copy_type", can_set_data);
  m.impl("record_stream", record_tensor);
  m.impl("as_strided", at::native::as_strided_tensorimpl);
  m.impl("view", at::native::view);
  m.impl("view_as_real", at::native::view_as_real);
  m.impl("view_as_complex", at::native::view_as_complex);
  m.impl("_reshape_alias", at::native::_reshape_alias);
  m.impl("unfold", at::native::unfold);
  m.impl("set_.source_Storage_storage_offset", set_storage);
  m.impl("set_.source_Tensor", at::native::set_tensor_);
  m.impl("set_.source_Storage", static_cast<Tensor& (*)(Tensor&, c10::Storage)>(at::native::set_));
  // These have generic implementations, which would take precedence over the fallback and fail or round differently.
  for (auto name : {"native_layer_norm", "native_group_norm", "convolution", "convolution_backward"})
    m.impl(name, torch::CppFunction::makeFromBoxedFunction<&fallback>());
}

TORCH_LIBRARY_IMPL(aten, AutogradPrivateUse1, m) { m.impl("_has_compatible_shallow_copy_type", can_set_data); }

TORCH_LIBRARY(simulated_gpu, m) {
  m.def("default_generator(int device) -> Generator?",
        [](int64_t device) -> Maybe<at::Generator> { return hooks.getDefaultGenerator(device); });
}

extern "C" {

void sim_register() {
  c10::SetAllocator(TYPE, &device_allocator);
  at::RegisterPrivateUse1HooksInterface(&hooks);
}

int sim_device_count() { return device_count(); }
int sim_contexts() { return memory.contexts; }
int sim_bad_fork() { return memory.bad_fork; }
long sim_bytes_to_host() { return bytes_to_host; }
long sim_bytes_from_host() { return bytes_from_host; }
void* sim_accessible(void* pointer) { return accessible(pointer); }
long sim_synchronizations(int this_thread) { return this_thread ? thread_synchronizations : synchronizations.load(); }
void sim_set_copy_rate(long bytes_per_s) { copy_bytes_per_s = bytes_per_s; }

long sim_bytes_waited_for(int stream) {
  Lock lock(streams.mutex);
  return streams.all[stream].bytes_waited_for;
}

long sim_memory_used(int device) {
  Lock lock(streams.mutex);
  return ledger.held[device];
}

int sim_charge(int device, long bytes) {
  create_context(device);
  Lock lock(streams.mutex);
  return ledger.charge(device, bytes);
}

void sim_set_lag(long milliseconds) {
  Lock lock(streams.mutex);
  streams.lag_ms = milliseconds;
}

// Page-locks host memory, or unlocks it if `bytes` is 0. Returns whether that range was in the other state before.
int sim_pin(const char* pointer, size_t bytes) {
  create_context(current_device);
  Lock lock(streams.mutex);
  return bytes ? memory.pinned.emplace(pointer, bytes).second : memory.pinned.erase(pointer);
}

void sim_launch(int stream, void (*callback)(long), long argument) {
  launch(stream, [=] { callback(argument); });
}

void sim_launch_endless_kernel(int stream) {
  launch(stream, [] { for (;;) pause(); });
}

void sim_launch_failing_kernel(int stream) {
  launch(stream, [] { throw std::runtime_error("simulated GPU error: uncorrectable ECC error encountered"); });
}
}
