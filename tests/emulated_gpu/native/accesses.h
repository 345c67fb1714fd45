// A kernel's read or write of a tensor, and whether two of them touch the same bytes.
#pragma once
#include <ATen/core/Tensor.h>

#include <unordered_set>

#include "streams.h"

namespace emulated {
struct Extent {
  const char *start, *end;
  int64_t item = 1;
  DimVector sizes, strides;  // empty: all bytes from start to end

  Extent(const char* start, size_t size) : start(start), end(start + size) {}
  explicit Extent(const at::Tensor& tensor) : Extent(static_cast<const char*>(tensor.const_data_ptr()), tensor.itemsize()) {
    for (int i = 0; i < tensor.dim(); ++i) end += (tensor.size(i) - 1) * tensor.stride(i) * tensor.itemsize();
    if (!tensor.is_non_overlapping_and_dense())
      item = tensor.itemsize(), sizes = tensor.sizes(), strides = tensor.strides();
  }
  bool operator==(const Extent&) const = default;

  template <typename Visit>
  void for_each_byte(const Visit& visit, int64_t offset = 0, size_t dim = 0) const {
    if (dim < sizes.size())
      for (int64_t i = 0; i < sizes[dim]; ++i) for_each_byte(visit, offset + i * strides[dim] * item, dim + 1);
    else
      for (int64_t i = 0; i < (sizes.empty() ? end - start : item); ++i) visit(start + offset + i);
  }

  bool overlaps(const Extent& other) const {
    if (end <= other.start || other.end <= start) return false;
    if (sizes.empty() && other.sizes.empty()) return true;
    std::unordered_set<const char*> bytes;
    bool found = false;
    for_each_byte([&](const char* byte) { bytes.insert(byte); });
    other.for_each_byte([&](const char* byte) { found |= bytes.count(byte); });
    return found;
  }
};

struct Access {
  Launch launch;
  std::string label;  // the kernel, and the line that launched it
  bool writes;
  Extent extent;

  std::string verb() const { return writes ? "write" : "read"; }
};
}  // namespace emulated
