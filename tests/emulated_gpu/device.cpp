// Gives a CPU build of torch a "cuda" device: counted host memory, whose pages cost nothing until they are written.
#include <ATen/EmptyTensor.h>
#include <ATen/core/Tensor.h>
#include <ATen/detail/CUDAHooksInterface.h>
#include <sys/mman.h>
#include <torch/library.h>

#include <map>
#include <mutex>

namespace {
using namespace c10;
const Device GPU(kCUDA, 0);
bool poison = false;  // fill new memory with 0xFF, which is NaN in every float type; else it reads as zeros

struct CountingAllocator : Allocator {
  static constexpr size_t ROUNDING = 512;  // as in CUDA's caching allocator
  static constexpr size_t MAPPED = 1 << 16;  // blocks of this size and more are mapped lazily
  struct Block { CountingAllocator* owner; char* start; size_t size; };

  Device device;
  std::mutex mutex;
  std::map<const char*, size_t> blocks;
  int64_t allocated = 0, peak = 0, limit = INT64_MAX;
  explicit CountingAllocator(Device device) : device(device) {}

  DataPtr allocate(size_t size) override {
    if (!size) return {nullptr, device};
    size = (size + ROUNDING - 1) / ROUNDING * ROUNDING;
    TORCH_CHECK_WITH(OutOfMemoryError, allocated + int64_t(size) <= limit, "CUDA out of memory. Tried to allocate ", size,
                     " bytes beside ", allocated, ", of ", limit, " allowed");
    void* start = size < MAPPED
        ? aligned_alloc(ROUNDING, size)
        : mmap(nullptr, size, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
    TORCH_CHECK(start != MAP_FAILED, "no address space for ", size, " bytes");
    if (poison || size < MAPPED) memset(start, poison ? 0xFF : 0, size);
    std::lock_guard lock(mutex);
    blocks[static_cast<char*>(start)] = size;
    peak = std::max<int64_t>(peak, allocated += size);
    return {start, new Block{this, static_cast<char*>(start), size}, release, device};
  }

  static void release(void* context) {
    std::unique_ptr<Block> block(static_cast<Block*>(context));
    std::lock_guard lock(block->owner->mutex);
    block->owner->blocks.erase(block->start);
    block->owner->allocated -= block->size;
    if (block->size < MAPPED) free(block->start); else munmap(block->start, block->size);
  }

  bool owns(const void* data) {
    auto* address = static_cast<const char*>(data);
    std::lock_guard lock(mutex);
    auto after = blocks.upper_bound(address);
    return after != blocks.begin() && address < std::prev(after)->first + std::prev(after)->second;
  }

  void copy_data(void* to, const void* from, size_t size) const override { memcpy(to, from, size); }
};
// Never destroyed: tensors outlive static destructors.
CountingAllocator &gpu = *new CountingAllocator(GPU), &pinned = *new CountingAllocator(Device(kCPU));

struct Guard : impl::NoOpDeviceGuardImpl<kCUDA> {
  Device exchangeDevice(Device) const override { return GPU; }
  Device getDevice() const override { return GPU; }
  Stream getStream(Device) const noexcept override { return Stream(Stream::DEFAULT, GPU); }
  Stream getDefaultStream(Device) const override { return getStream(GPU); }
  Stream exchangeStream(Stream) const noexcept override { return getStream(GPU); }
  void record(void**, const Stream&, DeviceIndex, EventFlag) const override {}
  void block(void*, const Stream&) const override {}
  void synchronizeDevice(DeviceIndex) const override {}
};
C10_REGISTER_GUARD_IMPL(CUDA, Guard)

struct Hooks : at::CUDAHooksInterface {
  void init() const override {}
  bool isBuilt() const override { return true; }
  bool isAvailable() const override { return true; }
  bool hasCUDA() const override { return true; }
  bool hasPrimaryContext(DeviceIndex) const override { return true; }
  bool isPinnedPtr(const void* data) const override { return pinned.owns(data); }
  DeviceIndex deviceCount() const override { return 1; }
  DeviceIndex getCurrentDevice() const override { return 0; }
  Allocator* getPinnedMemoryAllocator() const override { return &pinned; }
};
static_assert(sizeof(Hooks) == sizeof(at::CUDAHooksInterface));

at::Tensor empty(IntArrayRef size, std::optional<ScalarType> type, std::optional<Layout>, std::optional<Device>,
                 std::optional<bool>, std::optional<MemoryFormat> format) {
  return at::detail::empty_generic(size, &gpu, DispatchKeySet(DispatchKey::CUDA), dtype_or_default(type), format);
}

at::Tensor empty_strided(IntArrayRef size, IntArrayRef stride, std::optional<ScalarType> type, std::optional<Layout>,
                         std::optional<Device>, std::optional<bool>) {
  return at::detail::empty_strided_generic(size, stride, &gpu, DispatchKeySet(DispatchKey::CUDA), dtype_or_default(type));
}

// The same memory as a CPU tensor, which keeps it alive.
at::Tensor host(const at::Tensor& tensor) {
  auto* owner = new Storage(tensor.storage());
  DataPtr data(owner->mutable_data(), owner, [](void* p) { delete static_cast<Storage*>(p); }, Device(kCPU));
  auto view = at::detail::make_tensor<TensorImpl>(
      Storage({}, owner->nbytes(), std::move(data)), DispatchKeySet(DispatchKey::CPU), tensor.dtype());
  view.unsafeGetTensorImpl()->set_sizes_and_strides(tensor.sizes(), tensor.strides(), tensor.storage_offset());
  return view;
}
}  // namespace

TORCH_LIBRARY_IMPL(aten, CUDA, m) {
  // Importing torch has already created the hooks that say "no CUDA", so they are overwritten in place.
  new (const_cast<at::CUDAHooksInterface*>(&at::detail::getCUDAHooks())) Hooks;
  SetAllocator(kCUDA, &gpu);
  m.impl("empty.memory_format", empty);
  m.impl("empty_strided", empty_strided);
}

TORCH_LIBRARY(emulated_gpu, m) {
  m.def("host", host);
  m.def("poison", [](bool on) { poison = on; });
  m.def("limit", [](int64_t bytes) { gpu.limit = bytes; });
  m.def("allocated", [] { return gpu.allocated; });
  m.def("peak", [] { return gpu.peak; });
  m.def("pinned_peak", [] { return pinned.peak; });
  m.def("reset_peaks", [] { gpu.peak = gpu.allocated; pinned.peak = pinned.allocated; });
  m.def("reallocate", [](Storage storage, int64_t size) {  // the content is lost
    storage.set_data_ptr_noswap(gpu.allocate(size));
    storage.set_nbytes(size);
  });
}
