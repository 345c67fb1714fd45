// The allocators of device and pinned memory: counted host memory, whose pages cost nothing until they are written.
#pragma once
#include <c10/core/Allocator.h>
#include <sys/mman.h>

#include <set>

#include "accesses.h"

namespace emulated {
constexpr size_t ROUNDING = 512;  // as in CUDA's caching allocator
constexpr size_t MAPPED = 1 << 16;  // blocks of this size and more are mapped lazily
constexpr int READ_WRITE = PROT_READ | PROT_WRITE;
inline bool poison = false;  // fill new memory with 0xFF, which is NaN in every float type; else it reads as zeros

struct Counter {
  int64_t allocated = 0, peak = 0, limit = INT64_MAX;
  int64_t* published = nullptr;  // where other processes read `allocated`

  void add(int64_t size) {
    TORCH_CHECK_WITH(OutOfMemoryError, size <= 0 || allocated + size <= limit, "CUDA out of memory. Tried to allocate ",
                     size, " bytes beside ", allocated, ", of ", limit, " allowed");
    peak = std::max(peak, allocated += size);
    if (published) *published = allocated;
  }
};

struct Block {
  char* start;
  size_t size;
  Counter* counter;  // null: another process owns the memory, or it is only registered
  bool on_host, is_mapped = true, is_shared = false, is_pooled = false, is_asleep = false;
  StreamKey stream = 0;  // on which torch's allocator would hand it out again
  std::set<StreamKey> recorded;  // by record_stream: these are waited for first
  std::vector<Access> pending;  // not known to have finished
};
inline auto& blocks = *new std::map<const char*, Block>;
inline auto& guarded = *new std::set<Block*>;  // pinned blocks with pending copies

inline Block* block_at(const void* data) {
  auto* address = static_cast<const char*>(data);
  auto after = blocks.upper_bound(address);
  if (after == blocks.begin()) return nullptr;
  Block& block = std::prev(after)->second;
  return address < block.start + block.size ? &block : nullptr;
}

// Blocks that were freed while a stream other than their own may still use them.
inline auto& freed_early = *new std::vector<Block>;

// While a memory pool is open, its owner is told of each block, as (address, size); size 0: freed.
inline bool pool_is_open = false;
inline auto& pool_events = *new std::vector<int64_t>;

inline void release(void* start) {
  Lock lock(mutex);
  guarded.erase(block_at(start));
  Block block = std::move(blocks.extract(static_cast<char*>(start)).mapped());
  if (block.counter && !block.is_asleep) block.counter->add(-block.size);
  if (block.is_pooled) pool_events.insert(pool_events.end(), {reinterpret_cast<int64_t>(start), 0});
  if (block.is_mapped) munmap(start, block.size); else free(start);
  std::erase_if(block.pending, [&](const Access& access) {
    return block.on_host || block.recorded.count(access.launch.stream) || precedes(access.launch, block.stream);
  });
  if (!block.pending.empty()) freed_early.push_back(std::move(block));
}

// torch's allocator may give a new block the memory of any freed one of its stream, with the accesses still pending.
inline void inherit_accesses(Block& block) {
  std::erase_if(freed_early, [](Block& freed) {
    std::erase_if(freed.pending, [&](const Access& access) { return precedes(access.launch, freed.stream); });
    return freed.pending.empty();
  });
  for (const Block& freed : freed_early)
    if (freed.stream == block.stream && freed.size >= block.size)
      for (const Access& access : freed.pending)
        block.pending.push_back({access.launch, access.label + " (freed without record_stream)", access.writes,
                                 Extent(block.start, block.size)});
}

inline DataPtr keep(Block block, Device device) {
  Lock lock(mutex);
  char* start = block.start;
  blocks.emplace(start, std::move(block));
  return {start, start, release, device};
}

struct CountingAllocator : Allocator, Counter {
  bool on_host;
  explicit CountingAllocator(bool on_host) : on_host(on_host) {}

  DataPtr allocate(size_t size) override {
    const Device device = on_host ? Device(kCPU) : Device(kCUDA, current_device);
    if (!size) return {nullptr, device};
    Lock lock(mutex);
    size = (size + ROUNDING - 1) / ROUNDING * ROUNDING;
    add(size);
    const bool is_mapped = on_host || size >= MAPPED;  // pinned blocks need pages of their own, to be guarded
    void* start = is_mapped ? mmap(nullptr, size, READ_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0)
                            : aligned_alloc(ROUNDING, size);
    TORCH_CHECK(start != MAP_FAILED, "no address space for ", size, " bytes");
    if (poison || !is_mapped) memset(start, poison ? 0xFF : 0, size);
    Block block{static_cast<char*>(start), size, this, on_host, is_mapped};
    if (!on_host) {
      block.stream = key(current_stream(-1));
      inherit_accesses(block);
      if ((block.is_pooled = pool_is_open))
        pool_events.insert(pool_events.end(), {reinterpret_cast<int64_t>(start), int64_t(size)});
    }
    return keep(std::move(block), device);
  }

  void copy_data(void* to, const void* from, size_t size) const override { memcpy(to, from, size); }
};
inline CountingAllocator &gpu = *new CountingAllocator(false), &pinned = *new CountingAllocator(true);
}  // namespace emulated
