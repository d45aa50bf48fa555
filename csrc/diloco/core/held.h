// The model and the versions that a training process holds. The learner core and the other ranks of an island use the same types. They are
// values, and call nothing.
#pragma once

#include <utility>

#include "diloco/base/buffer_pool.h"
#include "diloco/wire/messages.h"

namespace diloco {

// A version of a fragment that has arrived and is not adopted yet.
struct ReadyImage {
  Version version;
  BufferPtr bytes;
  PayloadKind kind = PayloadKind::kImage;  // of `bytes`
  Clock clock = 0;                         // this and the rest are known to a learner core only
  MergedTable merged = {};
  Digest digest = 0;
};

// The versions that a process holds of one fragment.
struct HeldVersions {
  Version adopted;
  std::optional<ReadyImage> ready;
  // In an island, this one has been reported to the other ranks, and is kept until all of them adopt it.
  std::optional<ReadyImage> pending;
  bool adopting = false;
  bool anchor_wanted = false;  // The syncer has requested the anchor while it could not be sent.
  bool anchor_sending = false;

  bool is_news(const Version& version) const {
    return version > adopted && (!ready || version > ready->version) && version > pending_version();
  }
  Version pending_version() const { return pending ? pending->version : Version{}; }
  ConstBufferPtr pending_bytes(const Version& version) const { return pending && pending->version == version ? pending->bytes : nullptr; }
  void make_newest_pending() {
    if (ready && (!pending || ready->version > pending->version)) pending = std::exchange(ready, std::nullopt);
  }
};

// The run's model, and the payloads of this process's part of it.
class HeldModel {
 public:
  explicit HeldModel(Layout own) : layout_(std::move(own)) {}

  // `part` is what the process holds of an island's model, by tensor of `own`. It is empty if the process holds everything.
  void take(const Welcome& run, const Settings& settings, const Layout& own, const Part& part) {
    plan_ = run.plan;
    layout_ = run.layout;
    payloads_ = payload_layouts(layout_, *plan_, settings, in_order_of(layout_, own, part));
    images_.keep_at_least(largest_payload(payloads_, PayloadKind::kImage));
  }

  const Plan* plan() const { return plan_ ? &*plan_ : nullptr; }  // null before the first WELCOME
  const Layout& layout() const { return layout_; }
  const PayloadLayout& payload(FragmentId p, PayloadKind kind) const { return payloads_.at(p)[static_cast<std::size_t>(kind)]; }
  BufferPool& images() { return images_; }  // for the versions that arrive

 protected:
  std::optional<Plan> plan_;
  Layout layout_;

 private:
  PayloadLayouts payloads_;
  BufferPool images_;
};

inline bool is_version(PayloadKind kind, const Settings& settings) {
  return kind == PayloadKind::kImage || kind == PayloadKind::kOwn || ((is_change(kind) || is_half(kind)) && settings.sends_changes());
}

}  // namespace diloco
