// A backend of c10d for the mock device that behaves as NCCL does: a collective runs on a stream of its own behind the current one, and
// waiting for it orders the current stream, not the host. A Gloo group moves the bytes.
#include <torch/library.h>

#include <functional>
#include <string>
#include <torch/csrc/distributed/c10d/ProcessGroup.hpp>
#include <utility>
#include <vector>

#include "mock_device/runtime.h"
#include "mock_device/streams.h"

namespace diloco::mock {
namespace {

using Tensors = std::vector<at::Tensor>;
using WorkPtr = c10::intrusive_ptr<c10d::Work>;
using GroupPtr = c10::intrusive_ptr<c10d::ProcessGroup>;

class QueuedWork final : public c10d::Work {
 public:
  QueuedWork(const Point& end, Tensors results) : end_(end), results_(std::move(results)) {}

  bool isCompleted() override { return reached(end_); }
  void synchronize() override { follow(current_stream(), end_); }
  bool wait(std::chrono::milliseconds) override {
    synchronize();
    return true;
  }
  Tensors result() override { return results_; }
  c10::intrusive_ptr<c10::ivalue::Future> getFuture() override {
    synchronize();
    auto future = c10::make_intrusive<c10::ivalue::Future>(c10::ListType::ofTensors());
    future->markCompleted(results_);
    return future;
  }

 private:
  const Point end_;
  const Tensors results_;
};

class StreamBackend final : public c10d::Backend {
 public:
  explicit StreamBackend(GroupPtr gloo) : Backend(gloo->getRank(), gloo->getSize()), gloo_(std::move(gloo)) {}

  const std::string getBackendName() const override { return "mock"; }
  void shutdown() override { destroyed_ = true; }

  WorkPtr broadcast(Tensors& tensors, const c10d::BroadcastOptions& options) override {
    return queue(tensors,
                 [this, options, values = Tensors{on_host(tensors.at(0))}]() mutable { gloo_->broadcast(values, options)->wait(); });
  }
  WorkPtr allreduce(Tensors& tensors, const c10d::AllreduceOptions& options) override {
    return queue(tensors, [this, op = options.reduceOp, values = on_host(tensors.at(0))] { reduce(values, op); });
  }
  WorkPtr allgather(std::vector<Tensors>& rows, Tensors& own, const c10d::AllgatherOptions&) override {
    Tensors out;
    for (const at::Tensor& row : rows.at(0)) out.push_back(on_host(row));
    return queue(rows[0], [this, out, in = on_host(own.at(0))] { gather(out, in); });
  }
  WorkPtr _allgather_base(at::Tensor& all, at::Tensor& own, const c10d::AllgatherOptions&) override {
    return queue({all}, [this, out = on_host(all), in = on_host(own)] { gather(out.view({getSize(), -1}).unbind(), in.view({-1})); });
  }
  WorkPtr allgather_into_tensor_coalesced(std::vector<at::Tensor>& all, std::vector<at::Tensor>& own,
                                          const c10d::AllgatherOptions& options) override {
    TORCH_CHECK(all.size() == 1, "the mock device gathers one tensor at a time");
    return _allgather_base(all[0], own[0], options);
  }
  WorkPtr _reduce_scatter_base(at::Tensor& own, at::Tensor& all, const c10d::ReduceScatterOptions& options) override {
    return queue({own}, [this, op = options.reduceOp, out = on_host(own), in = on_host(all)] {
      const at::Tensor sum = in.clone();
      reduce(sum, op);
      out.view({-1}).copy_(sum.view({getSize(), -1})[getRank()]);
    });
  }

 private:
  // It is asked for at once, because the other ranks wait for it.
  WorkPtr queue(Tensors results, std::function<void()> collective) const {
    TORCH_CHECK(!destroyed_, "the communicator was destroyed");
    follow(stream_, end_of(current_stream()));
    enqueue(stream_, 0.0, std::move(collective));
    ask_for(end_of(stream_));
    return c10::make_intrusive<QueuedWork>(end_of(stream_), std::move(results));
  }
  void reduce(const at::Tensor& values, const c10d::ReduceOp& op) {
    const bool mean = op == c10d::ReduceOp::AVG;
    c10d::AllreduceOptions options;
    if (!mean) options.reduceOp = op;
    Tensors list{values};
    gloo_->allreduce(list, options)->wait();
    if (mean) values.div_(getSize());
  }
  void gather(const Tensors& out, const at::Tensor& in) {
    std::vector<Tensors> rows{out};
    Tensors own{in.clone()};
    gloo_->allgather(rows, own)->wait();
  }

  const GroupPtr gloo_;
  const int stream_ = kStreams - 1;
  bool destroyed_ = false;
};

}  // namespace

TORCH_LIBRARY_FRAGMENT(mock, m) {
  m.def("attach", [](const GroupPtr& group, const GroupPtr& gloo) {
    group->setBackend(kDeviceType, c10d::ProcessGroup::BackendType::CUSTOM, c10::make_intrusive<StreamBackend>(gloo));
  });
}

}  // namespace diloco::mock
