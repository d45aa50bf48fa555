#include "diloco/core/bulk_link.h"

#include <utility>

namespace diloco {
namespace {

Transfer upload_of(const Begin& begin, std::uint64_t bytes, std::uint64_t tag) {
  return {begin.fragment, begin.kind, begin.base, std::make_shared<const std::string>(encode(begin)), {}, bytes, {}, tag};
}

}  // namespace

Begin contribution_for(const Pull& pull, const Version& base, std::uint64_t steps) {
  // An island's last tokens may follow their step.
  return {.fragment = pull.fragment, .round = pull.round, .base = base, .c_steps = std::max<std::uint64_t>(steps, 1)};
}

void BulkLink::reset(std::uint64_t window) {
  uplink_.reset(0);
  downlink_.reset();
  downlink_credit_.reset(window, window);
}

void BulkLink::open(const Settings& settings) {
  lanes_ = settings.lanes;
  uplink_.reset(settings.transfer_window_bytes());
  downlink_.reset(lanes_, settings.chunk_bytes);
  downlink_credit_.set_window(settings.transfer_window_bytes());
}

std::optional<std::uint64_t> BulkLink::queue_contribution(Begin begin, const StagedImage& image, std::uint64_t tag) {
  begin.coarseness = image.coarseness;
  Transfer transfer = upload_of(begin, image.bytes->size(), tag);
  transfer.image = {image.bytes, image.chunk_bytes, image.checksums};
  transfer.packs = image.coarseness > 0;
  return uplink_.push(std::move(transfer));
}

void BulkLink::queue_anchor(FragmentId p, const Version& version, Clock clock, std::uint64_t bytes, const ReadAnchor& read,
                            const MergedTable& merged, Digest digest) {
  const Begin begin{.kind = PayloadKind::kAnchor, .fragment = p, .base = version, .clock = clock, .merged = merged, .digest = digest};
  Transfer transfer = upload_of(begin, bytes, kAnchorTag | p);
  transfer.read = [&read, p](std::uint64_t offset, std::span<std::byte> out) { read(p, offset, out); };
  uplink_.push(std::move(transfer));
}

std::optional<Reassembly::Outcome> BulkLink::follow(const Header& header) {
  return downlink_.begun(header) ? std::optional(downlink_.follow(header)) : std::nullopt;
}

Reassembly::Outcome BulkLink::chunk(const Header& header, Bytes payload) {
  downlink_credit_.receive(payload.size());
  return downlink_.chunk(header, payload);
}

std::optional<BulkLink::Credit> BulkLink::credit(bool version_ended) {
  const auto granted = version_ended ? std::optional(downlink_credit_.grant_now()) : downlink_credit_.announce(downlink_.chunk_bytes());
  return granted ? std::optional(Credit{*granted, downlink_credit_.received()}) : std::nullopt;
}

}  // namespace diloco
