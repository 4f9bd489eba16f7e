// The GPUs of the machine. Processes share them through the files in the folder $CUDA_MOCK_DIR.
#pragma once

#include <atomic>
#include <map>
#include <string>

namespace mock {

constexpr int GPUS_MAX = 8;

// The value of $CUDA_MOCK_<name>.
long setting(const char* name, long otherwise);
std::string shared_file(const std::string& name);
// From now on, this process ignores changes of $CUDA_MOCK_DIR.
void keep_folder();
bool is_alive(int pid);

int gpu_count();
size_t capacity();
// See damage() in controls.py.
bool has_fault(int gpu, const char* fault);

// Takes or returns memory of this process. False if the GPU does not have that much.
bool charge(int gpu, long bytes);
std::map<int, size_t> memory_by_process(int gpu);
size_t memory_used(int gpu);

// This process's count of unfinished tasks on a GPU where it has memory.
std::atomic<int>* map_task_count(int gpu);
bool has_tasks(int gpu);

}  // namespace mock
