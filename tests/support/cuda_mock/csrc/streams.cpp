// Streams and events. A stream is a bounded queue with a thread, which runs each task as late as is legal: when
// something waits for it, or once it is `lag_ms` old. Code that forgets to wait therefore reads stale data.
//
// Copies to and from the host share one engine for each direction. It stays with a stream while that stream's next task
// is a copy that can start, so only a kernel between two copies lets another stream's copy pass.
#include <dlfcn.h>

#include <condition_variable>
#include <deque>
#include <mutex>
#include <thread>
#include <utility>
#include <vector>

#include "runtime.h"

using namespace mock;
using Clock = std::chrono::steady_clock;
using Lock = std::unique_lock<std::mutex>;

struct Task {
  Kernel run;
  Kind kind = Kind::KERNEL;
  long bytes = 0;  // of a copy
  Position after;  // in another stream, which it waits for
  Clock::time_point due;
  uint64_t number = 0;  // in the order of all launches
};

struct CUstream_st {
  int device, priority;
  std::deque<Task> tasks;  // The first may be running.
  uint64_t launched = 0, finished = 0, awaited = 0;
  uint64_t next_awaited = 0;  // the lowest count at which a waiting thread must be woken
  long bytes_waited_for = 0;
  std::atomic<int>* tasks_on_device;
  std::condition_variable wake, progress;
};

struct CUevent_st {
  int device;
  unsigned flags;
  Position position;
  std::shared_ptr<Clock::time_point> reached_at;
};

namespace {

// Never destroyed, because the streams' threads outlive static destructors.
auto& mutex = *new std::mutex;
auto& streams = *new std::vector<cudaStream_t>;
cudaStream_t default_streams[GPUS_MAX];

std::atomic<long> lag_ms = 20;
std::atomic<long> launches, launches_with_gil, bytes_to_host, bytes_from_host, synchronizations;
thread_local long thread_synchronizations;
thread_local bool has_awaited_copy;  // torch synchronizes again after a copy that has blocked, which is the same wait.

cudaStream_t resolve(cudaStream_t stream) {
  if (stream && stream != cudaStreamLegacy && stream != cudaStreamPerThread) return stream;
  Lock lock(mutex);
  auto& found = default_streams[current_device];
  if (!found) found = streams.emplace_back(new CUstream_st{current_device, 0});
  return found;
}

// The caller holds the mutex.
bool is_reached(Position position) { return !position.stream || position.stream->finished >= position.count; }

void wait_locked(Lock& lock, Position position) {
  auto [stream, count] = position;
  while (!is_reached(position) && !sticky_error) {
    stream->awaited = std::max(stream->awaited, count);
    if (stream->next_awaited <= stream->finished || count < stream->next_awaited) stream->next_awaited = count;
    stream->wake.notify_one();
    stream->progress.wait_for(lock, std::chrono::milliseconds(200));
  }
}

// Waits for the copies that precede this stream's next one. All are older, so no two wait for each other.
void wait_for_copy_engine(Lock& lock, cudaStream_t own) {
  const Task& copy = own->tasks.front();
  std::vector<Position> ahead;
  for (cudaStream_t other : streams) {
    if (other == own || other->device != own->device) continue;
    uint64_t count = other->finished;
    for (const Task& task : other->tasks) {
      count++;
      if (task.kind == Kind::EVENT && is_reached(task.after)) continue;
      if (task.kind != copy.kind || task.number > copy.number) break;
      own->bytes_waited_for += task.bytes;
      ahead.push_back({other, count});
    }
  }
  for (Position position : ahead) wait_locked(lock, position);
}

void execute(Kernel kernel) {
  try {
    if (kernel && !sticky_error) kernel();
  } catch (std::exception& error) {
    fprintf(stderr, "cuda_mock: device-side assert: %.400s\n", error.what());
    sticky_error = cudaErrorAssert;
  }
}

void serve(cudaStream_t stream) {
  pthread_setname_np(pthread_self(), "mock-stream");
  if (has_fault(gpu_of(stream->device), "hung")) return;
  Lock lock(mutex);
  while (true) {
    stream->wake.wait(lock, [&] { return !stream->tasks.empty(); });
    Task& task = stream->tasks.front();
    auto may_run = [&] { return stream->awaited > stream->finished || Clock::now() >= task.due; };
    stream->wake.wait_until(lock, task.due + std::chrono::milliseconds(2), may_run);  // Then several are due at once.
    wait_locked(lock, task.after);
    if (task.kind == Kind::TO_HOST || task.kind == Kind::FROM_HOST) wait_for_copy_engine(lock, stream);
    lock.unlock();
    execute(std::exchange(task.run, nullptr));
    lock.lock();
    stream->tasks.pop_front();
    --*stream->tasks_on_device;
    if (++stream->finished == stream->next_awaited) stream->progress.notify_all();
  }
}

Position enqueue(cudaStream_t stream, Task task) {
  static const uint64_t depth = setting("QUEUE", 1024);
  static const auto holds_gil = (int (*)())dlsym(RTLD_DEFAULT, "PyGILState_Check");
  launches_with_gil += holds_gil && holds_gil();
  has_awaited_copy = false;
  stream = resolve(stream);
  Lock lock(mutex);
  if (stream->tasks.size() >= depth) wait_locked(lock, {stream, stream->finished + 1});
  if (!stream->launched) {
    stream->tasks_on_device = map_task_count(gpu_of(stream->device));
    std::thread(serve, stream).detach();
  }
  ++*stream->tasks_on_device;
  task.due = Clock::now() + std::chrono::milliseconds(lag_ms);
  task.number = launches++;
  stream->tasks.push_back(std::move(task));
  if (stream->tasks.size() == 1) stream->wake.notify_one();
  return {stream, ++stream->launched};
}

cudaError_t synchronize(Position position) {
  if (!std::exchange(has_awaited_copy, false)) {
    synchronizations++;
    thread_synchronizations++;
  }
  wait_for(position);
  return report(sticky_error);
}

cudaError_t query(Position position) {
  TRY(sticky_error);
  Lock lock(mutex);
  return is_reached(position) ? cudaSuccess : cudaErrorNotReady;
}

Position position_of(cudaEvent_t event) {
  Lock lock(mutex);
  return event->position;
}

}  // namespace

Position mock::launch(cudaStream_t stream, Kernel kernel) { return enqueue(stream, {std::move(kernel)}); }

void mock::launch_copy(cudaStream_t stream, Kind kind, long bytes, bool blocks, Kernel copy) {
  if (kind == Kind::TO_HOST) bytes_to_host += bytes;
  if (kind == Kind::FROM_HOST) bytes_from_host += bytes;
  Position end = enqueue(stream, {std::move(copy), kind, bytes});
  if (blocks) synchronize(end);
  has_awaited_copy = blocks;
}

Position mock::end_of(cudaStream_t stream) {
  stream = resolve(stream);
  Lock lock(mutex);
  return {stream, stream->launched};
}

void mock::wait_for(Position position) {
  Lock lock(mutex);
  wait_locked(lock, position);
}

void mock::wait_for_device() {
  Lock lock(mutex);
  std::vector<Position> ends;
  for (cudaStream_t stream : streams)
    if (stream->device == current_device) ends.push_back({stream, stream->launched});
  for (Position end : ends) wait_locked(lock, end);
}

extern "C" {

// Returns the previous lag. No queued task is delayed for longer than the new one.
long cuda_mock_set_lag(long milliseconds) {
  Lock lock(mutex);
  long before = lag_ms.exchange(milliseconds);
  for (cudaStream_t stream : streams) {
    if (milliseconds < before) stream->awaited = stream->launched;
    stream->wake.notify_one();
  }
  return before;
}

long cuda_mock_launches_with_gil() { return launches_with_gil; }
long cuda_mock_bytes_to_host() { return bytes_to_host; }
long cuda_mock_bytes_from_host() { return bytes_from_host; }
long cuda_mock_bytes_waited_for(cudaStream_t stream) { return resolve(stream)->bytes_waited_for; }
long cuda_mock_synchronizations(long of_thread) {
  return of_thread ? thread_synchronizations : synchronizations.load();
}

cudaError_t cudaDeviceSynchronize() {
  TRY(use_context());
  wait_for_device();
  return synchronize({});
}

// ---- streams

cudaError_t cudaDeviceGetStreamPriorityRange(int* least, int* greatest) {
  *least = 0;
  *greatest = -5;
  return report(use_context());
}

cudaError_t cudaStreamCreateWithPriority(cudaStream_t* out, unsigned, int priority) {
  TRY(use_context());
  Lock lock(mutex);
  *out = streams.emplace_back(new CUstream_st{current_device, priority});
  return cudaSuccess;
}

cudaError_t cudaStreamCreateWithFlags(cudaStream_t* out, unsigned flags) {
  return cudaStreamCreateWithPriority(out, flags, 0);
}

cudaError_t cudaStreamDestroy(cudaStream_t) { return cudaSuccess; }

cudaError_t cudaStreamGetPriority(cudaStream_t stream, int* out) {
  TRY(use_context());
  *out = resolve(stream)->priority;
  return cudaSuccess;
}

cudaError_t cudaStreamSynchronize(cudaStream_t stream) {
  TRY(use_context());
  return synchronize(end_of(stream));
}

cudaError_t cudaStreamQuery(cudaStream_t stream) {
  TRY(use_context());
  return query(end_of(stream));
}

cudaError_t cudaStreamWaitEvent(cudaStream_t stream, cudaEvent_t event, unsigned) {
  TRY(use_context());
  enqueue(stream, {.kind = Kind::EVENT, .after = position_of(event)});
  return cudaSuccess;
}

cudaError_t cudaStreamIsCapturing(cudaStream_t, cudaStreamCaptureStatus* out) {
  *out = cudaStreamCaptureStatusNone;
  return report(use_context());
}

cudaError_t cudaStreamGetCaptureInfo(cudaStream_t stream, cudaStreamCaptureStatus* out, unsigned long long*,
                                     cudaGraph_t*, const cudaGraphNode_t**,
#if CUDART_VERSION >= 13000
                                     const cudaGraphEdgeData**,
#endif
                                     size_t*) {
  return cudaStreamIsCapturing(stream, out);
}

cudaError_t cudaThreadExchangeStreamCaptureMode(cudaStreamCaptureMode*) { return cudaSuccess; }

// ---- events

cudaError_t cudaEventCreateWithFlags(cudaEvent_t* out, unsigned flags) {
  TRY(use_context());
  *out = new CUevent_st{current_device, flags};
  return cudaSuccess;
}

cudaError_t cudaEventCreate(cudaEvent_t* out) { return cudaEventCreateWithFlags(out, 0); }

cudaError_t cudaEventDestroy(cudaEvent_t event) {
  TRY(start_driver());
  delete event;
  return report(sticky_error);
}

cudaError_t cudaEventRecord(cudaEvent_t event, cudaStream_t stream) {
  TRY(use_context());
  if (resolve(stream)->device != event->device) return report(cudaErrorInvalidResourceHandle);
  auto time = std::make_shared<Clock::time_point>();
  Position position = enqueue(stream, {[time] { *time = Clock::now(); }, Kind::EVENT});
  Lock lock(mutex);
  event->position = position;
  event->reached_at = time;
  return cudaSuccess;
}

cudaError_t cudaEventRecordWithFlags(cudaEvent_t event, cudaStream_t stream, unsigned) {
  return cudaEventRecord(event, stream);
}

cudaError_t cudaEventQuery(cudaEvent_t event) {
  TRY(start_driver());
  return query(position_of(event));
}

cudaError_t cudaEventSynchronize(cudaEvent_t event) {
  TRY(start_driver());
  return synchronize(position_of(event));
}

cudaError_t cudaEventElapsedTime(float* milliseconds, cudaEvent_t first, cudaEvent_t last) {
  for (cudaEvent_t event : {first, last}) {
    if (!event->reached_at || event->flags & cudaEventDisableTiming) return report(cudaErrorInvalidResourceHandle);
    TRY(cudaEventQuery(event));
  }
  *milliseconds = std::chrono::duration<float, std::milli>(*last->reached_at - *first->reached_at).count();
  return cudaSuccess;
}
}
