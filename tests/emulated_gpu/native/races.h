// Happens-before: each access must come after all earlier ones that it conflicts with.
// Kernels report theirs. The host's are page faults: pinned memory is protected while a copy to or from it is pending.
#pragma once
#include <signal.h>
#include <unistd.h>

#include "memory.h"

namespace emulated {
inline void (*report_host_access)(const char*) = nullptr;  // in Python, which knows the host's line
inline struct sigaction other_handler;

inline void forget_finished(Block& block) {
  std::erase_if(block.pending, [](const Access& access) { return host_clock.covers(access.launch); });
}

inline int protection_of(const Block& block) {
  if (block.pending.empty()) return READ_WRITE;
  return std::ranges::any_of(block.pending, &Access::writes) ? PROT_NONE : PROT_READ;
}

inline void on_page_fault(int, siginfo_t* fault, void*) {
  std::string conflict;
  {
    Lock lock(mutex);
    Block* block = block_at(fault->si_addr);
    if (!guarded.count(block)) return void(sigaction(SIGSEGV, &other_handler, nullptr));  // which gets it next
    const auto address = reinterpret_cast<uintptr_t>(fault->si_addr);
    mprotect(reinterpret_cast<void*>(address - address % getpagesize()), 1, READ_WRITE);
    const bool is_write = protection_of(*block) == PROT_READ;
    for (const Access& access : block->pending)
      if ((is_write || access.writes) && access.extent.overlaps({static_cast<char*>(fault->si_addr), 1}))
        conflict = access.label + " may still " + access.verb();
  }
  if (!conflict.empty()) report_host_access(conflict.c_str());
}

inline void guard(Block& block) {
  struct sigaction ours = {}, before;
  ours.sa_sigaction = on_page_fault, ours.sa_flags = SA_SIGINFO;
  sigaction(SIGSEGV, &ours, &before);  // each time: faulthandler may have replaced it
  if (before.sa_sigaction != on_page_fault) other_handler = before;
  guarded.insert(&block);
  mprotect(block.start, block.size, protection_of(block));
}

inline void host_waits_for(const Clock& clock) {
  Lock lock(mutex);
  host_clock.merge(clock);
  std::erase_if(guarded, [](Block* block) {
    forget_finished(*block);
    mprotect(block->start, block->size, protection_of(*block));
    return block->pending.empty();
  });
}

inline void add_access(const Launch& launch, const std::string& label, const at::Tensor& tensor, bool writes) {
  Block* block = tensor.numel() ? block_at(tensor.const_data_ptr()) : nullptr;
  if (!block || block->on_host == tensor.is_cuda()) return;  // pageable memory, or pinned memory mapped into the device
  Access access{launch, label, writes, Extent(tensor)};
  TORCH_CHECK(!block->is_asleep, "CUDA error: illegal memory access: ", label, " ", access.verb(), "s sleeping memory");
  forget_finished(*block);
  for (const Access& other : block->pending)
    TORCH_CHECK(!(writes || other.writes) || precedes(other.launch, launch.stream) || !other.extent.overlaps(access.extent),
                "race: ", label, " ", access.verb(), "s memory that ", other.label, " may still ", other.verb());
  std::erase_if(block->pending, [&](const Access& other) {  // whatever follows this one follows those
    return other.launch.stream == launch.stream && other.writes <= writes && other.extent == access.extent;
  });
  block->pending.push_back(std::move(access));
  if (block->on_host) guard(*block);
}

// A pending access to memory that another process has too, or "".
inline std::string pending_on_shared_memory() {
  Lock lock(mutex);
  for (auto& [_, block] : blocks)
    if (block.is_shared && (forget_finished(block), !block.pending.empty()))
      return block.pending.back().label + " may still " + block.pending.back().verb();
  return "";
}
}  // namespace emulated
