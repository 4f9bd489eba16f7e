// The interfaces through which torch reaches devices, streams, events and generators.
#pragma once

#include <ATen/CPUGeneratorImpl.h>
#include <ATen/detail/PrivateUse1HooksInterface.h>
#include <c10/core/DeviceGuard.h>
#include <c10/core/impl/DeviceGuardImplInterface.h>

#include "memory.h"

namespace sim {

// Read at each call, so that a forked process sees its own environment.
inline int device_count() {
  const char* count = getenv("SIMULATED_GPU_COUNT");
  return count ? std::min(atoi(count), DEVICES_MAX) : 4;
}

inline int index_of(c10::Device device) { return device.index() < 0 ? current_device : device.index(); }

struct Event {
  Position position;
  std::shared_ptr<Clock::time_point> time;  // set by the stream, if the event is timed
};

struct Guard : c10::impl::DeviceGuardImplInterface {
  using Device = c10::Device;

  static c10::Stream wrap(int device, int id) { return c10::Stream(c10::Stream::UNSAFE, Device(TYPE, device), id); }

  c10::DeviceType type() const override { return TYPE; }
  c10::DeviceIndex deviceCount() const noexcept override { return device_count(); }
  Device getDevice() const override { return Device(TYPE, current_device); }
  void setDevice(Device device) const override {
    TORCH_CHECK(device.index() < device_count(), "simulated GPU error: invalid device ordinal");
    create_context(current_device = index_of(device));
  }
  Device exchangeDevice(Device device) const override {
    auto previous = getDevice();
    setDevice(device);
    return previous;
  }
  void uncheckedSetDevice(Device device) const noexcept override { current_device = index_of(device); }

  c10::Stream getStream(Device device) const override {
    return wrap(index_of(device), current_stream[index_of(device)]);
  }
  c10::Stream getDefaultStream(Device device) const override { return wrap(index_of(device), index_of(device)); }
  c10::Stream getNewStream(Device device, int) const override {
    create_context(index_of(device));
    Lock lock(streams.mutex);
    streams.all.emplace_back().device = index_of(device);
    return wrap(index_of(device), streams.all.size() - 1);
  }
  c10::Stream getStreamFromGlobalPool(Device device, bool) const override { return getNewStream(device, 0); }
  c10::Stream exchangeStream(c10::Stream stream) const override {
    auto previous = getStream(stream.device());
    current_stream[stream.device_index()] = stream.id();
    return previous;
  }
  bool queryStream(const c10::Stream& stream) const override {
    auto end = end_of(stream.id());
    Lock lock(streams.mutex);
    return reached(end);
  }
  void synchronizeStream(const c10::Stream& stream) const override { synchronize(end_of(stream.id())); }
  void synchronizeDevice(c10::DeviceIndex device) const override {
    std::vector<Position> ends;
    {
      Lock lock(streams.mutex);
      for (int id = 0; id < (int)streams.all.size(); id++)
        if (streams.all[id].device == (device < 0 ? current_device : device)) ends.push_back({id, streams.all[id].launched});
    }
    for (auto end : ends) wait_for(end);
    synchronize({});
  }
  void recordDataPtrOnStream(const c10::DataPtr& data, const c10::Stream& stream) const override {
    record_stream(data.get(), stream.id());
  }

  void record(void** handle, const c10::Stream& stream, c10::DeviceIndex, c10::EventFlag flag) const override {
    if (!*handle) *handle = new Event;
    auto& event = *(Event*)*handle;
    if (flag == c10::EventFlag::BACKEND_DEFAULT) {
      event.time = std::make_shared<Clock::time_point>();
      launch(stream.id(), [time = event.time] { *time = Clock::now(); }, Kind::EVENT);
    }
    event.position = end_of(stream.id());
  }
  void block(void* event, const c10::Stream& stream) const override {
    if (event) launch_wait(stream.id(), ((Event*)event)->position);
  }
  bool queryEvent(void* event) const override {
    Lock lock(streams.mutex);
    return !event || reached(((Event*)event)->position);
  }
  void synchronizeEvent(void* event) const override {
    if (event) synchronize(((Event*)event)->position);
  }
  double elapsedTime(void* start, void* end, c10::DeviceIndex) const override {
    TORCH_CHECK(queryEvent(start) && queryEvent(end), "Both events must be completed before calculating elapsed time.");
    return std::chrono::duration<double, std::milli>(*((Event*)end)->time - *((Event*)start)->time).count();
  }
  void destroyEvent(void* event, c10::DeviceIndex) const noexcept override { delete (Event*)event; }
};

struct Generator : at::CPUGeneratorImpl {
  explicit Generator(int device) {
    device_ = c10::Device(TYPE, device);
    key_set_ = c10::DispatchKeySet(c10::DispatchKey::PrivateUse1);
  }
};

struct Hooks : at::PrivateUse1HooksInterface {
  std::vector<at::Generator> default_generators;

  Hooks() {
    for (int device = 0; device < DEVICES_MAX; device++) default_generators.push_back(getNewGenerator(device));
  }
  bool isBuilt() const override { return true; }
  bool isAvailable() const override { return device_count() > 0; }
  bool hasPrimaryContext(c10::DeviceIndex device) const override { return memory.contexts >> device & 1; }
  c10::DeviceIndex deviceCount() const override { return device_count(); }
  c10::DeviceIndex getCurrentDevice() const override { return current_device; }
  at::Generator getNewGenerator(c10::DeviceIndex device) const override {
    return at::make_generator<Generator>(device < 0 ? current_device : device);
  }
  const at::Generator& getDefaultGenerator(c10::DeviceIndex device) const override {
    return default_generators[device < 0 ? current_device : device];
  }
  bool isPinnedPtr(const void* pointer) const override { return is_pinned(pointer); }
  at::Allocator* getPinnedMemoryAllocator() const override { return &pinned_allocator; }
  void resizePrivateUse1Bytes(const c10::Storage& storage, size_t bytes) const override {
    c10::DeviceGuard guard(storage.device());
    auto resized = device_allocator.allocate(bytes);
    if (size_t kept = std::min(bytes, storage.nbytes())) device_allocator.copy_data(resized.get(), storage.data(), kept);
    storage.set_data_ptr_noswap(std::move(resized));
    storage.set_nbytes(bytes);
  }
};
inline Hooks& hooks = *new Hooks;

}  // namespace sim
