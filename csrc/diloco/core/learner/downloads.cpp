#include "diloco/core/learner/downloads.h"

#include <fmt/format.h>

#include <utility>

#include "diloco/core/digest.h"

namespace diloco::learner_core {

void Downloads::on_begin(ShardLink& link, const Header& header, const Begin& begin) {
  if (!is_version(begin.kind, settings())) return connections_.broken(link, header.type, "not a version of the weights");
  if (auto followed = link.bulk.follow(header)) return on_transfer(link, *std::move(followed));
  if (has_other_weights(begin)) {
    return connections_.refuse(
        Reject{"malformed", fmt::format("the {} sent version {} of fragment {} twice, with different weights; make sure "
                                        "that one syncer is behind this address, then start this learner again",
                                        links_.name_of(link), to_string(begin.base), begin.fragment)});
  }
  const bool news = fragments_[begin.fragment].is_news(begin.base);
  if (const auto text = news ? why_not_adoptable(begin) : std::string(); !text.empty()) return connections_.broken(link, header.type, text);
  const auto& expected = model_.payload(begin.fragment, begin.kind);
  on_transfer(link, link.bulk.begin(header, begin, expected.bytes, news, model_.images()));
}

void Downloads::on_transfer(ShardLink& link, Reassembly::Outcome outcome) {
  if (!outcome.error.empty()) {
    log(LogLevel::kWarning, "protocol-violation", fmt::format("the {} broke the protocol: {}", links_.name_of(link), outcome.error));
    return connections_.lose(link, "protocol violation", false);
  }
  links_.announce_credit(link, outcome.complete.has_value());
  if (!outcome.complete) return;
  const Begin& begin = *outcome.complete;
  // A newer version may have overtaken this one on another connection.
  if (!outcome.bytes || !fragments_[begin.fragment].is_news(begin.base)) return;
  if (const auto text = why_not_adoptable(begin); !text.empty()) return connections_.broken(link, MessageType::kChunk, text);
  fragments_[begin.fragment].ready = ReadyImage{begin.base, std::move(outcome.bytes), begin.kind, begin.clock, begin.merged, begin.digest};
}

// Returns why a new version cannot be adopted, or "". A delta that is added to the wrong base would corrupt the weights for good. So the
// caller ends the session, and the next HELLO tells the syncer which version this learner holds.
std::string Downloads::why_not_adoptable(const Begin& begin) const {
  const Version held = fragments_[begin.fragment].adopted;
  if (begin.kind == PayloadKind::kOwn && !held.none()) {
    if (begin.digest != 0 && begin.digest == fragments_[begin.fragment].lasting_digest()) return {};
    return fmt::format("version {} of fragment {} without bytes, this learner holds other weights as {}", to_string(begin.base),
                       begin.fragment, to_string(held));
  }
  if (!is_change(begin.kind) || begin.previous == held) return {};
  return fmt::format("a change to version {} of fragment {}, this learner holds {}", to_string(begin.previous), begin.fragment,
                     to_string(held));
}

// Whether this learner already has a version of that number with a different checksum.
bool Downloads::has_other_weights(const Begin& begin) const {
  const LearnerFragment& fragment = fragments_[begin.fragment];
  const auto other = [&](const Version& version, Digest digest) { return version == begin.base && contradict(digest, begin.digest); };
  return other(fragment.adopted, fragment.digest) || (fragment.ready && other(fragment.ready->version, fragment.ready->digest)) ||
         (fragment.pending && other(fragment.pending->version, fragment.pending->digest));
}

}  // namespace diloco::learner_core
