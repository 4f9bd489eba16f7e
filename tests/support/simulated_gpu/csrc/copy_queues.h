// Copies between the host and a device. Each direction has one queue, which all streams of the process share.
//
// Like a copy engine, the queue stays with one stream while that stream's next task is a copy that can start. Only a
// kernel between two copies lets another stream's copy pass.
#pragma once

#include "streams.h"

namespace sim {

inline std::atomic<long> bytes_to_host = 0, bytes_from_host = 0;
inline std::atomic<long> copy_bytes_per_s = 0;  // 0 is unlimited

// The ends of the copies that precede the running copy of stream `id`. All are older, so no two wait for each other.
inline std::vector<Position> copies_ahead(int id) {
  Lock lock(streams.mutex);
  auto& own = streams.all[id];
  auto& copy = own.tasks.front();
  std::vector<Position> ends;
  long bytes = 0;
  for (int other = 0; other < (int)streams.all.size(); other++) {
    auto& stream = streams.all[other];
    if (other == id || stream.device != own.device) continue;
    uint64_t count = stream.finished, end = 0;
    for (auto& task : stream.tasks) {
      count++;
      if (task.kind == Kind::EVENT && reached(task.after)) continue;
      if (task.kind != copy.kind || task.number > copy.number) break;
      bytes += task.bytes;
      end = count;
    }
    if (end) ends.push_back({other, end});
  }
  own.bytes_waited_for += bytes;
  return ends;
}

inline void launch_copy(int stream, Kind direction, long bytes, std::function<void()> run) {
  (direction == Kind::TO_HOST ? bytes_to_host : bytes_from_host) += bytes;
  auto in_turn = [=] {
    for (auto end : copies_ahead(stream)) wait_for(end);
    if (long rate = copy_bytes_per_s) std::this_thread::sleep_for(std::chrono::duration<double>(double(bytes) / rate));
    run();
  };
  launch(stream, in_turn, direction, bytes);
}

}  // namespace sim
