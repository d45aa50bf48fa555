// Runs the bodies of the CUDA kernels on the CPU, block by block, the threads of a block one after the other. In both orders: a
// missing parallel() between a write and a read of another thread shows in one of them.
#pragma once

#include <cstring>
#include <memory>

#include "kernels/any_launcher.h"

namespace diloco::test {

enum class Order { kForward, kBackward };

class HostLauncher final : public AnyLauncher<HostLauncher> {
 public:
  explicit HostLauncher(Order order = Order::kForward) : order_(order) {}

  int launches = 0;

 private:
  friend AnyLauncher;

  struct Block {
    std::uint64_t index;
    Order order;

    template <class F>
    void parallel(const F& f) {
      for (unsigned t = 0; t < kernels::cuda::kThreads; ++t) f(order == Order::kForward ? t : kernels::cuda::kThreads - 1 - t);
    }
  };

  template <class Body>
  void launch(const Body& body) {
    ++launches;
    const auto shared = std::make_unique<typename Body::Shared>();
    const std::uint64_t count = body.blocks();
    for (std::uint64_t i = 0; i < count; ++i) {
      std::memset(static_cast<void*>(shared.get()), 0xff, sizeof(*shared));  // NaN: a block finds nothing in shared memory
      Block block{order_ == Order::kForward ? i : count - 1 - i, order_};
      body(block, *shared);
    }
  }

  Order order_;
};

}  // namespace diloco::test
