#include <algorithm>
#include <barrier>
#include <limits>
#include <memory>
#include <string>
#include <utility>

#include <fmt/format.h>

#include "diloco/base/clock.h"
#include "diloco/base/errors.h"
#include "diloco/bench/matrices.h"
#include "diloco/bench/raw_tcp.h"
#include "diloco/bench/side_by_side.h"
#include "diloco/bench/wire.h"
#include "diloco/codec/codec.h"
#include "diloco/learner/learner.h"
#include "diloco/syncer/syncer.h"

namespace diloco::bench {
namespace {

constexpr std::uint64_t kMatrix = 1 << 20;

class Star {
 public:
  Star(std::uint64_t bytes, unsigned learners) : lines_(learners), learners_(learners), middle_(learners) {
    for (auto* buffers : {&learners_, &middle_}) {
      for (BufferPtr& buffer : *buffers) buffer = filled(bytes);
    }
  }
  Seconds run() {
    const auto count = static_cast<unsigned>(lines_.size());
    std::barrier all(static_cast<std::ptrdiff_t>(count));
    const TimePoint start = monotonic_now();
    side_by_side(2 * count, [&](unsigned i) {
      const unsigned line = i / 2;
      const bool middle = i % 2 == 1;
      const BufferPtr& buffer = middle ? middle_[line] : learners_[line];
      const std::span<std::byte> bytes(buffer->data(), buffer->size());
      const int end = lines_[line].end(middle);
      if (middle) {
        receive_all(end, bytes);
        all.arrive_and_wait();
        send_all(end, middle_[0]->bytes());
      } else {
        send_all(end, bytes);
        receive_all(end, bytes);
      }
    });
    return monotonic_now() - start;
  }

 private:
  std::vector<RawTcp> lines_;
  std::vector<BufferPtr> learners_, middle_;
};

// Has its deltas ready and takes note of when they are asked for and when new weights come; neither costs more than a copy.
class Store : public ParameterStore {
 public:
  Store(const Layout& layout, unsigned learner) : layout_(layout), delta_(kMatrix) {
    for (std::uint64_t i = 0; i < kMatrix; ++i) {
      delta_[i] = static_cast<float>(static_cast<int>((i * 7919 + learner) % 2001) - 1000) * 1e-6f;
    }
  }
  const Layout& layout() const override { return layout_; }
  void read(const TensorRows& slice, float* out) override { std::fill_n(out, numel(slice), 0.0f); }
  float* dense(std::uint32_t) override { return nullptr; }
  bool diff(const TensorRows& slice, const float*, Codec codec, const Loss&, std::byte* out) override {
    encode(codec, delta_.data(), numel(slice), out);
    staged = monotonic_now();
    return true;
  }
  void adopt(const TensorRows&, const NewValues&, float*) override {
    if (adopted < staged) adopted = monotonic_now();
  }

  TimePoint staged = 0.0, adopted = 0.0;

 private:
  Layout layout_;
  std::vector<float> delta_;
};

// In lockstep, so that a boundary is an exchange. Nothing else happens meanwhile: the training threads wait.
class Exchange {
 public:
  explicit Exchange(const ExchangeShape& shape) {
    const Layout layout = matrices(shape.elements, kMatrix);
    SyncerOptions options;
    options.settings = Settings::from_map({{"mode", "lockstep"}, {"num_fragments", "1"}, {"sync_every", "1"}, {"overlap_steps", "0"}});
    options.settings.min_quorum = shape.learners;
    options.settings.wire_dtype = options.settings.downlink_dtype = shape.bf16 ? WireDtype::kBf16 : WireDtype::kF32;
    options.merge_threads = shape.merge_threads;
    options.log = [](LogLevel, const std::string&) {};
    syncer_ = std::make_unique<Syncer>(std::move(options));
    for (unsigned i = 0; i < shape.learners; ++i) {
      LearnerOptions learner;
      learner.syncer = syncer_->endpoint();
      learner.learner_id = fmt::format("learner-{}", i);
      learner.log = [](LogLevel, const std::string&) {};
      stores_.push_back(std::make_shared<Store>(layout, i));
      learners_.push_back(std::make_unique<Learner>(std::move(learner), stores_.back()));
    }
    side_by_side(shape.learners, [this](unsigned i) {
      if (!learners_[i]->join(kPatience)) throw TransportError("the learners of the benchmark do not reach their syncer");
    });
  }
  ~Exchange() {
    learners_.clear();
    syncer_->stop(0.0);
  }

  Seconds run() {
    side_by_side(static_cast<unsigned>(learners_.size()), [this](unsigned i) {
      const TimePoint late = monotonic_now() + kPatience;
      learners_[i]->boundary({}, [late] {
        if (monotonic_now() > late) throw TransportError("the exchange of the benchmark has stalled; please report this");
      });
    });
    TimePoint ready = std::numeric_limits<double>::infinity(), done = 0.0;
    for (const auto& store : stores_) {
      ready = std::min(ready, store->staged);
      done = std::max(done, store->adopted);
    }
    return done - ready;
  }

 private:
  std::unique_ptr<Syncer> syncer_;
  std::vector<std::shared_ptr<Store>> stores_;
  std::vector<std::unique_ptr<Learner>> learners_;
};

}  // namespace

std::vector<Run> exchange_runs(const ExchangeShape& shape) {
  const auto star = std::make_shared<Star>(shape.elements * (shape.bf16 ? 2 : 4), shape.learners);
  const auto exchange = std::make_shared<Exchange>(shape);
  return {{"star", [star] { return star->run(); }}, {"exchange", [exchange] { return exchange->run(); }}};
}

}  // namespace diloco::bench
