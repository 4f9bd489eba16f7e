// Operators. Allocation, views and copies are written out. Every other operator takes its output shapes from the Meta
// kernel and queues the CPU kernel on the current stream. Like a real kernel, a queued task owns no device memory.
#pragma once

#include <ATen/EmptyTensor.h>
#include <ATen/core/Tensor.h>
#include <ATen/core/dispatch/Dispatcher.h>

#include "copy_queues.h"
#include "device.h"

namespace sim {

using at::Tensor;
using c10::IValue;
using Arguments = std::vector<IValue>;
template <class T>
using Maybe = std::optional<T>;

const c10::DispatchKeySet KEYS(c10::DispatchKey::PrivateUse1), CPU_KEYS(c10::DispatchKey::CPU);

inline bool on_device(const Tensor& tensor) { return tensor.defined() && tensor.device().type() == TYPE; }
inline int stream_of(const Tensor& tensor) { return current_stream[tensor.device().index()]; }

// A CPU tensor over the same memory, which it does not own.
inline Tensor kernel_view(const Tensor& tensor) {
  c10::DataPtr data(accessible(tensor.storage().data()), c10::Device(c10::kCPU));
  c10::Storage storage(c10::Storage::use_byte_size_t(), tensor.storage().nbytes(), std::move(data), nullptr, false);
  auto view = at::detail::make_tensor<c10::TensorImpl>(std::move(storage), CPU_KEYS, tensor.dtype());
  view.unsafeGetTensorImpl()->set_sizes_and_strides(tensor.sizes(), tensor.strides(), tensor.storage_offset());
  view._set_conj(tensor.is_conj());
  view._set_neg(tensor.is_neg());
  return view;
}

inline Tensor empty(c10::IntArrayRef sizes, Maybe<at::ScalarType> dtype, Maybe<at::Layout>, Maybe<c10::Device> device,
                    Maybe<bool>, Maybe<c10::MemoryFormat> format) {
  c10::DeviceGuard guard(c10::Device(TYPE, device ? index_of(*device) : current_device));
  return at::detail::empty_generic(sizes, &device_allocator, KEYS, c10::dtype_or_default(dtype), format);
}

inline Tensor empty_strided(c10::IntArrayRef sizes, c10::IntArrayRef strides, Maybe<at::ScalarType> dtype,
                            Maybe<at::Layout>, Maybe<c10::Device> device, Maybe<bool>) {
  c10::DeviceGuard guard(c10::Device(TYPE, device ? index_of(*device) : current_device));
  return at::detail::empty_strided_generic(sizes, strides, &device_allocator, KEYS, c10::dtype_or_default(dtype));
}

inline const Tensor& resize(const Tensor& tensor, c10::IntArrayRef sizes, Maybe<c10::MemoryFormat> = {}) {
  if (tensor.sizes() != sizes) tensor.unsafeGetTensorImpl()->set_sizes_contiguous(sizes);
  size_t bytes = at::detail::computeStorageNbytes(sizes, tensor.strides(), tensor.itemsize(), tensor.storage_offset());
  if (bytes > tensor.storage().nbytes()) hooks.resizePrivateUse1Bytes(tensor.storage(), bytes);
  return tensor;
}

inline Tensor& set_storage(Tensor& tensor, c10::Storage storage, int64_t offset, c10::IntArrayRef sizes,
                           c10::IntArrayRef strides) {
  auto* impl = tensor.unsafeGetTensorImpl();
  impl->set_storage_keep_dtype(storage);
  strides.empty() ? impl->set_sizes_contiguous(sizes) : impl->set_sizes_and_strides(sizes, strides);
  impl->set_storage_offset(offset);
  return tensor;
}

// As with CUDA, a copy between devices runs on the source's stream and is ordered with the target's. A copy to or from
// the host is asynchronous only if the host memory is page-locked; a pageable source is read before the call returns.
inline Tensor copy(const Tensor& source, const Tensor& target, bool non_blocking) {
  int stream = stream_of(on_device(source) ? source : target);
  Tensor from = kernel_view(source), to = kernel_view(target);
  bool blocks = false, two_devices = on_device(source) && on_device(target) && source.device() != target.device();
  if (!on_device(source) || !on_device(target)) {
    const Tensor& host = on_device(source) ? target : source;
    if (non_blocking && is_pinned(host.data_ptr())) record_stream(host.data_ptr(), stream);
    else if (non_blocking && on_device(target)) from = from.clone();
    else blocks = true;
  }
  if (two_devices) launch_wait(stream, end_of(stream_of(target)));
  auto run = [from, to] { to.copy_(from); };
  if (!on_device(target)) launch_copy(stream, Kind::TO_HOST, target.nbytes(), run);
  else if (!on_device(source)) launch_copy(stream, Kind::FROM_HOST, source.nbytes(), run);
  else launch(stream, run);
  if (two_devices) launch_wait(stream_of(target), end_of(stream));
  if (blocks) synchronize(end_of(stream));
  return target;
}

inline c10::Scalar item(const Tensor& tensor) {
  launch_copy(stream_of(tensor), Kind::TO_HOST, tensor.itemsize(), [] {});
  synchronize(end_of(stream_of(tensor)));
  return kernel_view(tensor).item();
}

// torch permits `tensor.data = other` between the CPU and CUDA, and Module.to() keeps tied weights tied through it.
inline bool can_set_data(const Tensor& tensor, const Tensor& other) {
  auto dense = [](const Tensor& t) { return t.layout() == at::kStrided && (t.is_cpu() || on_device(t)); };
  return tensor.key_set() == other.key_set() || (dense(tensor) && dense(other));
}

inline void record_tensor(Tensor& tensor, c10::Stream stream) { record_stream(tensor.storage().data(), stream.id()); }

template <class Function>
IValue map_tensors(const IValue& value, Function function) {
  if (value.isTensor()) return value.toTensor().defined() ? IValue(function(value.toTensor())) : value;
  if (!value.isTensorList() && !value.isOptionalTensorList()) return value;
  c10::impl::GenericList mapped(value.toList().elementType());
  for (const auto& element : value.toListRef()) mapped.push_back(map_tensors(element, function));
  return mapped;
}

inline std::vector<Tensor> tensors_in(c10::ArrayRef<IValue> values) {
  std::vector<Tensor> found;
  for (auto& value : values) {
    if (value.isTensor()) found.push_back(value.toTensor());
    else map_tensors(value, [&](const Tensor& tensor) { return found.emplace_back(tensor); });
  }
  return found;
}

// The one device of an operator's tensors. As with CUDA, scalars and indices may be on the host.
inline int common_device(const c10::FunctionSchema& schema, const Arguments& arguments) {
  int device = -1;
  bool indexing = schema.name().find("index") != std::string::npos;
  for (auto& tensor : tensors_in(arguments)) {
    bool allowed = on_device(tensor) ? device < 0 || device == tensor.device().index()
                                     : !tensor.defined() || !tensor.dim() || indexing;
    TORCH_CHECK(allowed, schema.name(), ": Expected all tensors to be on the same device");
    if (on_device(tensor)) device = tensor.device().index();
  }
  return device < 0 ? current_device : device;
}

// The argument that an operator returns as this result, or -1 if the result is new.
inline int aliased_argument(const c10::FunctionSchema& schema, size_t result) {
  if (auto* alias = schema.returns()[result].alias_info())
    for (size_t i = 0; i < schema.arguments().size(); i++)
      if (auto* other = schema.arguments()[i].alias_info(); other && *alias == *other) return i;
  return -1;
}

// The results as meta tensors, with `out` arguments resized. Empty if they depend on the values of the inputs.
inline Maybe<Arguments> infer_results(const c10::OperatorHandle& op, const Arguments& arguments) {
  auto& schema = op.schema();
  bool in_place = true;
  for (size_t result = 0; result < schema.returns().size(); result++) {
    int i = aliased_argument(schema, result);
    in_place &= i >= 0 && (!arguments[i].isTensor() || arguments[i].toTensor().numel());
  }
  if (in_place) return Arguments(schema.returns().size());
  Arguments stack;
  for (auto& value : arguments) {
    if (value.isDevice()) stack.push_back(c10::Device(c10::kMeta));
    else if (value.isGenerator()) stack.emplace_back();
    else stack.push_back(map_tensors(value, [](const Tensor& t) {
      return on_device(t) ? Tensor(at::detail::empty_strided_meta(t.sizes(), t.strides(), t.scalar_type())) : t;
    }));
  }
  try {
    op.redispatchBoxed(c10::DispatchKeySet(c10::DispatchKey::Meta), &stack);
  } catch (...) {
    return {};
  }
  for (size_t result = 0; result < stack.size(); result++) {
    if (!stack[result].isTensor() && !stack[result].isTensorList()) return {};
    if (int i = aliased_argument(schema, result); i >= 0 && arguments[i].isTensor())
      resize(arguments[i].toTensor(), stack[result].toTensor().sizes());
  }
  return stack;
}

inline Arguments cpu_arguments(const c10::FunctionSchema& schema, const Arguments& arguments, int device) {
  Arguments converted;
  for (size_t i = 0; i < arguments.size(); i++) {
    auto& value = arguments[i];
    if (schema.arguments()[i].name() == "generator") {  // it advances at the launch, like the offset of Philox
      auto generator = value.isNone() ? hooks.getDefaultGenerator(device) : value.toGenerator();
      converted.push_back(at::detail::createCPUGenerator(generator.get<at::CPUGeneratorImpl>()->random64()));
    } else if (value.isDevice()) {
      converted.push_back(c10::Device(c10::kCPU));
    } else {
      converted.push_back(map_tensors(value, [](const Tensor& t) {
        if (on_device(t)) return kernel_view(t);
        return t.unsafeGetTensorImpl()->is_wrapped_number() ? t : kernel_view(t).clone();
      }));
    }
  }
  return converted;
}

inline void fallback(const c10::OperatorHandle& op, torch::jit::Stack* stack) {
  auto& schema = op.schema();
  Arguments arguments(stack->end() - schema.arguments().size(), stack->end());
  stack->resize(stack->size() - arguments.size());
  int device = common_device(schema, arguments), stream = current_stream[device];
  auto allocate = [&](const Tensor& like) {
    return empty_strided(like.sizes(), like.strides(), like.scalar_type(), {}, c10::Device(TYPE, device), {});
  };
  auto shapes = infer_results(op, arguments);
  auto cpu = cpu_arguments(schema, arguments, device);
  if (!shapes) {  // as on a GPU, the host has to wait for the values
    synchronize(end_of(stream));
    op.redispatchBoxed(CPU_KEYS, &cpu);
    for (size_t result = 0; result < cpu.size(); result++) {
      int i = aliased_argument(schema, result);
      stack->push_back(i >= 0 ? arguments[i] : map_tensors(cpu[result], [&](const Tensor& computed) {
        auto tensor = allocate(computed);
        kernel_view(tensor).copy_(computed);
        return tensor;
      }));
    }
    return;
  }
  Arguments outputs;
  for (size_t result = 0; result < shapes->size(); result++) {
    int i = aliased_argument(schema, result);
    stack->push_back(i >= 0 ? arguments[i] : map_tensors((*shapes)[result], allocate));
    outputs.push_back(i >= 0 ? IValue() : map_tensors(stack->back(), kernel_view));
  }
  launch(stream, [op, cpu, outputs]() mutable {
    op.redispatchBoxed(CPU_KEYS, &cpu);
    for (size_t result = 0; result < outputs.size(); result++) {
      auto to = tensors_in(outputs[result]), from = tensors_in(cpu[result]);
      for (size_t i = 0; i < to.size(); i++)
        if (to[i].defined() && from[i].defined()) to[i].copy_(from[i].reshape(to[i].sizes()));
    }
  });
}

}  // namespace sim
