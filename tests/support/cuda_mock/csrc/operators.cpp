// Replaces each of aten's CUDA kernels by the CPU kernel, queued on the current stream over the same memory.
//
// Allocation, views, item(), generators and copies to and from the host stay torch's CUDA code. Results get their
// shapes from a dry run on zeros, which unlike the Meta kernels never takes the GIL.
#include <ATen/CPUGeneratorImpl.h>
#include <ATen/Context.h>
#include <ATen/core/dispatch/Dispatcher.h>
#include <ATen/cuda/CUDAGeneratorImpl.h>
#include <ATen/ops/copy_native.h>
#include <ATen/ops/empty_strided.h>
#include <c10/core/CPUAllocator.h>
#include <c10/cuda/CUDAGuard.h>
#include <c10/util/ScopeExit.h>
#include <torch/library.h>
#include <unistd.h>

#include <set>

#include "runtime.h"

namespace {

using at::Tensor;
using c10::DispatchKey;
using c10::IValue;
using torch::jit::Stack;
using Conversion = std::function<Tensor(const Tensor&)>;

// clang-format off
const std::set<std::string> UNCHANGED = {
    "empty", "empty_strided", "resize_", "set_", "is_set_to", "record_stream", "_local_scalar_dense", "copy_",
    "_efficientzerotensor", "_fused_sdp_choice", "as_strided", "view", "unfold", "_reshape_alias", "view_as_real",
    "view_as_complex", "is_pinned", "_pin_memory"};
// clang-format on
// Their CPU kernels only call other operators.
const std::set<std::string> COMPOSED = {"native_dropout", "_fused_rms_norm"};
// They have no CUDA kernel themselves, but choose one without a CPU version.
const std::set<std::string> ALSO_REPLACED = {"convolution", "convolution_backward"};

struct BelowAutograd : c10::impl::ForceDispatchKeyGuard {
  BelowAutograd()
      : ForceDispatchKeyGuard(c10::default_included_set,
                              c10::default_excluded_set | c10::autograd_dispatch_keyset_with_ADInplaceOrView) {}
};

// ---- CPU tensors in place of device tensors

Tensor cpu_tensor(c10::Storage storage, const Tensor& like, int64_t offset) {
  auto made =
      at::detail::make_tensor<c10::TensorImpl>(std::move(storage), c10::DispatchKeySet(DispatchKey::CPU), like.dtype());
  made.unsafeGetTensorImpl()->set_sizes_and_strides(like.sizes(), like.strides(), offset);
  made._set_conj(like.is_conj());
  made._set_neg(like.is_neg());
  return made;
}

// What a kernel gets. It does not keep device memory alive, and a host tensor is passed by value.
Tensor kernel_view(const Tensor& tensor) {
  c10::DataPtr data(mock::accessible(tensor.storage().data()), c10::kCPU);
  c10::Storage storage({}, tensor.storage().nbytes(), std::move(data), nullptr, false);
  Tensor view = cpu_tensor(storage, tensor, tensor.storage_offset());
  if (!tensor.is_cuda()) view = view.clone();
  if (tensor.unsafeGetTensorImpl()->is_wrapped_number()) view.unsafeGetTensorImpl()->set_wrapped_number(true);
  return view;
}

// What a dry run gets.
Tensor stand_in(const Tensor& tensor, bool with_values) {
  if (!tensor.is_cuda()) return kernel_view(tensor);
  size_t bytes = tensor.numel() ? tensor.itemsize() : 0;
  for (int dim = 0; bytes && dim < tensor.dim(); dim++)
    bytes += (tensor.size(dim) - 1) * tensor.stride(dim) * tensor.itemsize();
  c10::Storage storage({}, bytes, c10::GetCPUAllocator(), true);
  if (bytes && with_values) memcpy(storage.mutable_data(), mock::accessible(tensor.const_data_ptr()), bytes);
  if (bytes && !with_values) memset(storage.mutable_data(), 0, bytes);
  return cpu_tensor(storage, tensor, 0);
}

IValue converted(const IValue& value, const Conversion& convert) {
  if (value.isTensor() && value.toTensor().defined()) return convert(value.toTensor());
  if (!value.isList()) return value;
  c10::impl::GenericList list(value.toList().elementType());
  for (const IValue& item : value.toListRef()) list.push_back(converted(item, convert));
  return list;
}

std::vector<Tensor> tensors_in(c10::ArrayRef<IValue> values) {
  std::vector<Tensor> found;
  for (const IValue& value : values) converted(value, [&](const Tensor& tensor) { return found.emplace_back(tensor); });
  return found;
}

// ---- launching

std::atomic<int> running_kernels;
std::atomic<bool> is_exiting;
int launching_process;

// No kernel may run while torch's static objects are destroyed.
void stop_kernels() {
  is_exiting = true;
  while (running_kernels && getpid() == launching_process) usleep(100);
}

void launch(const std::string& name, mock::Kernel kernel) {
  static std::once_flag once;
  std::call_once(once, [] {
    launching_process = getpid();
    atexit(stop_kernels);
  });
  auto stream = c10::cuda::getCurrentCUDAStream();
  C10_CUDA_CHECK(mock::use_context());
  mock::load_kernel(name);
  mock::launch(stream, [name, kernel = std::move(kernel)] {
    running_kernels++;
    auto finished = c10::make_scope_exit([] { running_kernels--; });
    BelowAutograd guard;
    try {
      if (!is_exiting) kernel();
    } catch (c10::Error& error) {
      throw std::runtime_error(name + ": " + error.what_without_backtrace());
    }
  });
  C10_CUDA_KERNEL_LAUNCH_CHECK();
}

void call_cpu_kernel(const c10::OperatorHandle& op, Stack* stack) {
  op.redispatchBoxed(c10::DispatchKeySet(DispatchKey::CPU), stack);
}

// One call of an operator on device tensors.
class Call {
 public:
  Call(const c10::OperatorHandle& op, const Stack& stack)
      : op_(op),
        formals_(op.schema().arguments()),
        name_(op.schema().name().substr(strlen("aten::"))),
        arguments_(stack.end() - formals_.size(), stack.end()),
        device_(first_device()) {}

  // Replaces the arguments on the stack by the results.
  void run(Stack* stack) {
    bool is_foreach = name_.starts_with("_foreach");
    if (is_foreach && !is_on_one_device()) return call_cpu_kernel(op_, stack);  // It loops over single operators.
    check_devices();
    if (is_foreach && is_in_place())
      for (const Tensor& tensor : tensors_in(arguments_[0]))
        if (!tensor.is_inference()) tensor.unsafeGetTensorImpl()->bump_version();
    c10::cuda::CUDAGuard on_device(device_);
    BelowAutograd guard;
    adapt_softmax();
    draw_seed();
    stack->resize(stack->size() - formals_.size());
    Stack outputs = push_results(is_in_place() ? Stack() : result_shapes(), stack);
    launch(name_, [op = op_, outputs, values = cpu_arguments(kernel_view)]() mutable {
      call_cpu_kernel(op, &values);
      for (size_t result = 0; result < outputs.size(); result++) {
        auto targets = tensors_in(outputs[result]);
        auto sources = tensors_in(values[result]);
        for (size_t i = 0; i < targets.size(); i++) targets[i].copy_(sources.at(i));
      }
    });
  }

 private:
  bool is_in_place() const { return name_.ends_with("_") && !name_.ends_with("__"); }
  bool is_indexing() const { return name_ == "index" || name_ == "_index_put_impl_"; }

  c10::Device first_device() const {
    for (const Tensor& tensor : tensors_in(arguments_))
      if (tensor.is_cuda()) return tensor.device();
    return std::ranges::find_if(arguments_, &IValue::isDevice)->toDevice();
  }

  bool is_on_one_device() const {
    return std::ranges::all_of(tensors_in(arguments_),
                               [&](const Tensor& tensor) { return tensor.device() == device_; });
  }

  // Only indices and scalars that are read may be on the host.
  void check_devices() const {
    for (size_t i = 0; i < formals_.size(); i++) {
      bool is_index = is_indexing() && formals_[i].name() == "indices";
      for (const Tensor& tensor : tensors_in(arguments_[i])) {
        bool is_scalar = !tensor.dim() && arguments_[i].isTensor() && !formals_[i].alias_info();
        TORCH_CHECK(tensor.device() == device_ || (tensor.is_cpu() && (is_index || is_scalar)),
                    "Expected all tensors to be on the same device, but found ", device_, " and ", tensor.device(),
                    " in ", name_);
      }
    }
  }

  // Only CUDA has a softmax from half to float.
  void adapt_softmax() {
    if ((name_ == "_softmax" || name_ == "_log_softmax") && arguments_[2].toBool()) {
      arguments_[0] = arguments_[0].toTensor().to(at::kFloat);
      arguments_[2] = false;
    }
    if (name_.ends_with("softmax_backward_data")) {
      result_type_ = arguments_[3].toScalarType();
      arguments_[3] = arguments_[0].toTensor().scalar_type();
    }
  }

  // Advances the CUDA generator as a kernel's launch does.
  void draw_seed() {
    auto index = op_.schema().argumentIndexWithName("generator");
    if (!index) return;
    auto* generator = at::get_generator_or_default<at::CUDAGeneratorImpl>(
        arguments_[*index].toOptional<at::Generator>(), at::cuda::detail::getDefaultCUDAGenerator());
    std::lock_guard lock(generator->mutex_);
    auto [key, offset] = generator->philox_engine_inputs(4);
    seed_ = c10::twang_mix64(c10::twang_mix64(key) + offset);
  }

  Stack cpu_arguments(const Conversion& convert) const {
    Stack values;
    for (size_t i = 0; i < formals_.size(); i++) {
      if (formals_[i].name() == "generator") {
        values.push_back(at::detail::createCPUGenerator(seed_));
      } else if (arguments_[i].isDevice()) {
        values.push_back(c10::Device(c10::kCPU));
      } else {
        values.push_back(converted(arguments_[i], convert));
      }
    }
    return values;
  }

  // Whether the CUDA kernel makes the host wait, because its result depends on the values.
  bool synchronizes() const {
    auto is_mask = [](const Tensor& index) { return index.scalar_type() == at::kBool; };
    if (is_indexing()) return std::ranges::any_of(tensors_in(arguments_[1]), is_mask);
    return op_.hasTag(at::Tag::dynamic_output_shape) || op_.hasTag(at::Tag::data_dependent_output);
  }

  Stack result_shapes() {
    auto stream = c10::cuda::getCurrentCUDAStream();
    if (name_ == "_assert_async") return {};
    if (synchronizes()) {
      stream.synchronize();
      return dry_run(true);
    }
    try {
      return dry_run(false);
    } catch (c10::Error&) {  // Zeros may be invalid, for example as divisors.
      mock::wait_for(mock::end_of(stream));
      return dry_run(true);
    }
  }

  // Also resizes the `out` arguments.
  Stack dry_run(bool with_values) {
    Stack given = cpu_arguments([&](const Tensor& tensor) { return stand_in(tensor, with_values); });
    Stack results = given;
    call_cpu_kernel(op_, &results);
    for (size_t i = 0; i < formals_.size(); i++) {
      if (!formals_[i].is_out() || !given[i].isTensor()) continue;
      auto sizes = given[i].toTensor().sizes();
      if (sizes != arguments_[i].toTensor().sizes()) arguments_[i].toTensor().resize_(sizes);
    }
    return results;
  }

  // Returns the kernel's views of the results that are not among the arguments.
  Stack push_results(const Stack& shapes, Stack* stack) const {
    auto allocate = [&](const Tensor& like) {
      auto options = like.options().device(device_).dtype(result_type_.value_or(like.scalar_type()));
      return at::empty_strided(like.sizes(), like.strides(), options);
    };
    Stack outputs(op_.schema().returns().size());
    for (size_t result = 0; result < outputs.size(); result++) {
      if (auto* alias = op_.schema().returns()[result].alias_info()) {
        auto is_aliased = [&](auto& formal) { return formal.alias_info() && *formal.alias_info() == *alias; };
        stack->push_back(arguments_.at(std::ranges::find_if(formals_, is_aliased) - formals_.begin()));
      } else {
        stack->push_back(converted(shapes.at(result), allocate));
        outputs[result] = converted(stack->back(), kernel_view);
      }
    }
    return outputs;
  }

  const c10::OperatorHandle& op_;
  const std::vector<c10::Argument>& formals_;
  std::string name_;
  Stack arguments_;
  c10::Device device_;
  std::optional<at::ScalarType> result_type_;
  uint64_t seed_ = 0;
};

void queue_cpu_kernel(const c10::OperatorHandle& op, Stack* stack) { Call(op, *stack).run(stack); }

// torch's own code serves every copy that needs no kernel.
Tensor& copy(Tensor& target, const Tensor& source, bool non_blocking) {
  bool is_memcpy = target.dtype() == source.dtype() && target.sizes() == source.sizes() && target.is_contiguous() &&
                   source.is_contiguous() && target.is_conj() == source.is_conj() && target.is_neg() == source.is_neg();
  if (is_memcpy || target.device() != source.device() || source._is_zerotensor())
    return at::native::copy_(target, source, non_blocking);
  c10::cuda::CUDAGuard on_device(target.device());
  BelowAutograd guard;
  launch("copy_", [to = kernel_view(target), from = kernel_view(source).expand(target.sizes())] { to.copy_(from); });
  return target;
}

struct IgnoreWarnings : c10::WarningHandler {
  void process(const c10::Warning&) override {}
};

}  // namespace

extern "C" void cuda_mock_replace_operators() {
  IgnoreWarnings handler;
  c10::WarningUtils::WarningHandlerGuard guard(&handler);
  auto composed = [] { return torch::CppFunction::makeFromBoxedFunction<call_cpu_kernel>(); };
  auto queued = [] { return torch::CppFunction::makeFromBoxedFunction<queue_cpu_kernel>(); };
  auto* library = new torch::Library(torch::Library::IMPL, "aten", std::nullopt, __FILE__, __LINE__);
  auto& dispatcher = c10::Dispatcher::singleton();
  for (const auto& overload : dispatcher.getAllOpNames()) {
    if (!overload.name.starts_with("aten::")) continue;
    auto name = overload.name.substr(strlen("aten::"));
    bool has_kernel = dispatcher.findOp(overload)->hasKernelForDispatchKey(DispatchKey::CUDA);
    if (ALSO_REPLACED.contains(name) || (has_kernel && !UNCHANGED.contains(name)))
      library->impl(c10::toString(overload).c_str(), DispatchKey::CUDA,
                    COMPOSED.contains(name) ? composed() : queued());
  }
  library->impl("copy_", DispatchKey::CUDA, copy);
  library->impl("_fused_rms_norm", DispatchKey::AutogradCUDA, composed());
  // These kernels have no CPU version.
  at::globalContext().setUserEnabledCuDNN(false);
  at::globalContext().setSDPUseFlash(false);
  at::globalContext().setSDPUseMemEfficient(false);
  at::globalContext().setSDPUseCuDNN(false);
}
