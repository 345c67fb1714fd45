// Devices and streams. Every kernel is computed at once; vector clocks say which ones a GPU would be known to have finished.
#pragma once
#include <c10/core/Stream.h>

#include <map>
#include <mutex>
#include <sstream>

namespace emulated {
using namespace c10;
constexpr int MOST_DEVICES = 16;

// Globals are never destroyed: tensors outlive static destructors.
inline auto& mutex = *new std::recursive_mutex;
using Lock = std::lock_guard<std::recursive_mutex>;

// How many GPUs CUDA_VISIBLE_DEVICES names. As in CUDA, the list ends at the first that the node doesn't have.
inline DeviceIndex device_count() {
  const char *installed = getenv("EMULATED_GPUS"), *visible = getenv("CUDA_VISIBLE_DEVICES");
  const int gpus = installed ? atoi(installed) : 1;
  if (!visible) return gpus;
  std::istringstream list(visible);
  int count = 0;
  for (int gpu; list >> gpu && gpu >= 0 && gpu < gpus; list.ignore()) ++count;
  return count;
}

// As in CUDA, a new thread starts on device 0 and its default stream.
inline thread_local DeviceIndex current_device = 0;
inline thread_local StreamId current_streams[MOST_DEVICES] = {};

inline DeviceIndex resolved(DeviceIndex index) {
  if (index < 0 || index == current_device) return current_device;
  TORCH_CHECK(index < device_count(), "CUDA error: invalid device ordinal ", int(index));
  return index;
}

inline Stream stream_of(DeviceIndex index, StreamId id) { return Stream(Stream::UNSAFE, Device(kCUDA, index), id); }
inline Stream current_stream(DeviceIndex index) { return stream_of(resolved(index), current_streams[resolved(index)]); }

using StreamKey = int64_t;
inline StreamKey key(const Stream& stream) { return stream.id() * MOST_DEVICES + stream.device_index(); }

// A kernel is the `number`th of its stream.
struct Launch {
  StreamKey stream;
  int64_t number;
};

// For each stream, how many of its kernels have finished.
struct Clock : std::map<StreamKey, int64_t> {
  bool covers(const Launch& launch) const {
    auto found = find(launch.stream);
    return found != end() && launch.number <= found->second;
  }
  void merge(const Clock& other) {
    for (auto [stream, number] : other) (*this)[stream] = std::max((*this)[stream], number);
  }
};
inline auto& clocks = *new std::map<StreamKey, Clock>;  // before each stream's next kernel
inline auto& host_clock = *new Clock;  // of all threads

inline Launch enqueue(StreamKey stream) { return {stream, ++clocks[stream][stream]}; }
inline bool precedes(const Launch& launch, StreamKey stream) {
  return host_clock.covers(launch) || clocks[stream].covers(launch);
}
}  // namespace emulated
