// Asynchronous streams. Each is a queue with a thread that runs its tasks as late as is legal: when something waits for
// a task, or once the task is `lag_ms` old. Code that forgets to wait therefore reads stale data every time.
#pragma once

#include <c10/core/DispatchKeySet.h>
#include <c10/core/impl/LocalDispatchKeySet.h>
#include <c10/util/Exception.h>

#include <atomic>
#include <chrono>
#include <condition_variable>
#include <deque>
#include <functional>
#include <mutex>
#include <thread>

namespace sim {

using Clock = std::chrono::steady_clock;
using Lock = std::unique_lock<std::mutex>;
constexpr int DEVICES_MAX = 8;

// The point in a stream after its first `count` tasks.
struct Position {
  int stream = -1;
  uint64_t count = 0;
};

enum class Kind { KERNEL, EVENT, TO_HOST, FROM_HOST };

struct Task {
  std::function<void()> run;
  Clock::time_point due;
  uint64_t number;  // in the order of all launches
  Kind kind;
  long bytes;      // of a copy
  Position after;  // that an event waits for
};

struct Stream {
  int device = 0;
  std::deque<Task> tasks;  // the first may be running
  long bytes_waited_for = 0;
  uint64_t launched = 0, finished = 0, awaited = 0;
  bool has_thread = false;
  std::condition_variable wake;
};

// Never destroyed, because stream threads outlive static destructors. Stream i < DEVICES_MAX is device i's default.
struct Streams {
  std::mutex mutex;  // guards all state of the simulation
  std::condition_variable progress;
  std::deque<Stream> all;
  std::string error;  // of the first task that failed; like a CUDA error, it is permanent
  long lag_ms = 20;
  uint64_t launches = 0;

  Streams() {
    for (int device = 0; device < DEVICES_MAX; device++) all.emplace_back().device = device;
  }
};
inline Streams& streams = *new Streams;

// As with CUDA, a new thread starts on device 0 and on the default streams.
inline thread_local int current_device = 0;
inline thread_local int current_stream[DEVICES_MAX] = {0, 1, 2, 3, 4, 5, 6, 7};

inline void run_stream(Stream* stream) {
  c10::impl::ExcludeDispatchKeyGuard no_autograd(c10::autograd_dispatch_keyset_with_ADInplaceOrView);
  Lock lock(streams.mutex);
  for (;;) {
    if (stream->tasks.empty()) {
      stream->wake.wait(lock);
      continue;
    }
    if (auto due = stream->tasks.front().due; stream->awaited <= stream->finished && Clock::now() < due) {
      stream->wake.wait_until(lock, due);
      continue;
    }
    auto run = std::move(stream->tasks.front().run);
    lock.unlock();
    std::string error;
    try {
      run();
    } catch (const std::exception& raised) {
      error = raised.what();
    }
    run = nullptr;
    lock.lock();
    stream->tasks.pop_front();
    if (streams.error.empty()) streams.error = error;
    if (++stream->finished <= stream->awaited) streams.progress.notify_all();
  }
}

inline void launch(int id, std::function<void()> run, Kind kind = Kind::KERNEL, long bytes = 0, Position after = {}) {
  Lock lock(streams.mutex);
  auto& stream = streams.all[id];
  if (!std::exchange(stream.has_thread, true)) std::thread(run_stream, &stream).detach();
  auto due = Clock::now() + std::chrono::milliseconds(streams.lag_ms);
  stream.tasks.push_back({std::move(run), due, streams.launches++, kind, bytes, after});
  stream.launched++;
  if (stream.tasks.size() == 1) stream.wake.notify_one();
}

inline Position end_of(int id) {
  Lock lock(streams.mutex);
  return {id, streams.all[id].launched};
}

// The caller holds the mutex.
inline bool reached(Position position) {
  return position.stream < 0 || streams.all[position.stream].finished >= position.count;
}

inline void wait_for(Position position) {
  Lock lock(streams.mutex);
  if (position.stream < 0) return;
  auto& stream = streams.all[position.stream];
  stream.awaited = std::max(stream.awaited, position.count);
  stream.wake.notify_one();
  streams.progress.wait(lock, [&] { return reached(position); });
}

inline void launch_wait(int id, Position position) {
  launch(id, [position] { wait_for(position); }, Kind::EVENT, 0, position);
}

inline std::atomic<long> synchronizations = 0;
inline thread_local long thread_synchronizations = 0;

// A wait of the host, which is where the error of an earlier task surfaces.
inline void synchronize(Position position) {
  synchronizations++;
  thread_synchronizations++;
  wait_for(position);
  Lock lock(streams.mutex);
  if (!streams.error.empty()) throw c10::AcceleratorError({__func__, __FILE__, __LINE__}, 1, streams.error);
}

}  // namespace sim
