#include "diloco/fragment/balanced.h"

#include <algorithm>
#include <numeric>
#include <queue>
#include <span>
#include <tuple>

#include "diloco/fragment/merge_kinds.h"

namespace diloco {
namespace {

constexpr std::uint64_t kLeastSplit = std::uint64_t{1} << 20;        // elements
constexpr std::uint64_t kLeastSplitMatrix = std::uint64_t{1} << 22;  // of a matrix whose merge changes
constexpr std::uint64_t kFinest = 8;                                 // blocks are no smaller than needed for this many in a fragment

// What splitting a tensor does to its merge, least first.
enum class SplitCost : std::uint8_t { kAveraged, kIsoStack, kIsoTable, kRdaStack, kRdaMatrix, kIsoMatrix };

struct Splittable {
  std::uint32_t tensor = 0;
  SplitCost cost = SplitCost::kAveraged;
};

// Fragments while they are filled.
class Bins {
 public:
  Bins(const Layout& layout, std::uint32_t count) : layout_(layout) {
    plan_.fragments.resize(count);
    for (std::uint32_t i = 0; i < count; ++i) lightest_.emplace(0, false, i);
  }

  // Puts `blocks` near equal ranges of the tensor into as many of the lightest bins.
  void deal(std::uint32_t tensor, std::int64_t blocks) {
    const std::int64_t rows = blocks > 1 ? layout_.tensors[tensor].shape[0] : 0;
    std::vector<Share> shares;
    shares.reserve(static_cast<std::size_t>(blocks));
    for (std::int64_t i = 0; i < blocks; ++i) shares.push_back({take_lightest(), rows / blocks + (i < rows % blocks ? 1 : 0)});
    put(tensor, std::move(shares));
  }

  // Fills the lightest bins with its rows up to one level, the lowest at which all rows have room.
  void pour(std::uint32_t tensor) {
    const TensorSpec& spec = layout_.tensors[tensor];
    const std::uint64_t row = numel_of(spec, Rows{0, 1});
    const auto room = [&](std::uint32_t bin, std::uint64_t level) {
      const std::uint64_t numel = plan_.fragments[bin].numel;
      return static_cast<std::int64_t>(level > numel ? (level - numel) / row : 0);
    };
    std::vector<std::uint32_t> bins(plan_.size());
    for (std::uint32_t& bin : bins) bin = take_lightest();
    std::uint64_t too_low = 0, level = plan_.fragments[bins.front()].numel + spec.numel();
    while (too_low + 1 < level) {
      const std::uint64_t middle = std::midpoint(too_low, level);
      std::int64_t left = spec.shape[0];
      for (std::size_t i = 0; i < bins.size() && left > 0; ++i) left -= room(bins[i], middle);
      (left > 0 ? too_low : level) = middle;
    }
    // All get what fits just below the level; the lightest get one row more, as far as rows are left.
    std::int64_t left = spec.shape[0];
    for (const std::uint32_t bin : bins) left -= room(bin, too_low);
    std::vector<Share> shares;
    for (const std::uint32_t bin : bins) {
      const std::int64_t more = std::min(left, room(bin, level) - room(bin, too_low));
      left -= more;
      if (const std::int64_t rows = room(bin, too_low) + more; rows > 0) {
        shares.push_back({bin, rows});
      } else {
        give_back(bin);
      }
    }
    put(tensor, std::move(shares));
  }

  Plan take() { return std::move(plan_); }

 private:
  struct Share {
    std::uint32_t bin = 0;
    std::int64_t rows = 0;
  };
  // Among bins of weight 0 one that holds nothing comes first: empty tensors have weight 0 too, and no fragment shall be without
  // a tensor.
  using Weight = std::tuple<std::uint64_t, bool, std::uint32_t>;  // numel, holds a tensor, index

  std::uint32_t take_lightest() {
    const std::uint32_t bin = std::get<2>(lightest_.top());
    lightest_.pop();
    return bin;
  }

  void give_back(std::uint32_t bin) { lightest_.emplace(plan_.fragments[bin].numel, !plan_.fragments[bin].tensors.empty(), bin); }

  // A single share is the whole tensor.
  void put(std::uint32_t tensor, std::vector<Share> shares) {
    std::ranges::sort(shares, {}, &Share::bin);
    std::int64_t first = 0;
    for (const Share& share : shares) {
      Fragment& fragment = plan_.fragments[share.bin];
      fragment.tensors.push_back(tensor);
      if (shares.size() > 1) fragment.rows[tensor] = {first, share.rows};
      fragment.numel += numel_of(layout_.tensors[tensor], fragment.rows_of(tensor));
      first += share.rows;
      give_back(share.bin);
    }
  }

  const Layout& layout_;
  Plan plan_;
  std::priority_queue<Weight, std::vector<Weight>, std::greater<>> lightest_;
};

std::uint64_t largest_fragment(const Plan& plan) { return std::ranges::max_element(plan.fragments, {}, &Fragment::numel)->numel; }

// Averaged tensors of `split` level the bins at the end, since any number of ranges is as good as one for them. The others are
// cut into few blocks of at most `block` elements and dealt out with the whole tensors.
Plan fill_bins(const Layout& layout, std::uint32_t count, std::span<const Splittable> split, std::uint64_t block) {
  std::vector<std::int64_t> blocks(layout.tensors.size(), 1);  // 0: poured
  for (const auto& [tensor, cost] : split) {
    const TensorSpec& spec = layout.tensors[tensor];
    const auto wanted = static_cast<std::int64_t>((spec.numel() + block - 1) / block);
    blocks[tensor] = cost == SplitCost::kAveraged ? 0 : std::clamp<std::int64_t>(wanted, 2, std::min<std::int64_t>(spec.shape[0], count));
  }
  std::vector<std::uint64_t> unit;  // the elements that go into a bin together
  for (std::size_t i = 0; i < blocks.size(); ++i) {
    const TensorSpec& spec = layout.tensors[i];
    unit.push_back(spec.numel() / static_cast<std::uint64_t>(blocks[i] > 0 ? blocks[i] : spec.shape[0]));
  }
  std::vector<std::uint32_t> order(layout.tensors.size());
  std::iota(order.begin(), order.end(), 0U);
  std::ranges::sort(order, [&](std::uint32_t a, std::uint32_t b) {
    return unit[a] != unit[b] ? unit[a] > unit[b] : layout.tensors[a].name < layout.tensors[b].name;
  });
  Bins bins(layout, count);
  for (const std::uint32_t tensor : order) {
    if (blocks[tensor] > 0) bins.deal(tensor, blocks[tensor]);
  }
  for (const std::uint32_t tensor : order) {
    if (blocks[tensor] == 0) bins.pour(tensor);
  }
  return bins.take();
}

// With the largest blocks that keep all fragments within `bound`; if none do, with those that come closest.
Plan fill_within(const Layout& layout, std::uint32_t count, std::span<const Splittable> split, std::uint64_t bound) {
  const std::uint64_t mean = layout.numel() / count;
  const auto fill = [&](std::uint64_t fineness) { return fill_bins(layout, count, split, mean / fineness + 1); };
  Plan best = fill(1);
  for (std::uint64_t fineness = 2; fineness <= kFinest && largest_fragment(best) > bound; fineness *= 2) {
    if (Plan finer = fill(fineness); largest_fragment(finer) < largest_fragment(best)) best = std::move(finer);
  }
  return best;
}

SplitCost split_cost(const TensorSpec& tensor, MergeKind kind, const Settings& settings) {
  if (kind == MergeKind::kMean) return SplitCost::kAveraged;
  if (kind == MergeKind::kIso && is_floored_table(tensor, settings)) return SplitCost::kIsoTable;
  if (kind == MergeKind::kIso) return splits_exactly(tensor, kind) ? SplitCost::kIsoStack : SplitCost::kIsoMatrix;
  return tensor.shape.size() == 3 ? SplitCost::kRdaStack : SplitCost::kRdaMatrix;
}

std::vector<Splittable> splittable_tensors(const Layout& layout, const Settings& settings) {
  std::vector<std::uint32_t> large;
  for (std::uint32_t i = 0; i < layout.tensors.size(); ++i) {
    if (layout.tensors[i].numel() >= kLeastSplit && layout.tensors[i].shape[0] > 1) large.push_back(i);
  }
  if (large.empty()) return {};
  const std::vector<MergeKind> kinds = merge_kinds(layout, large, settings);
  std::vector<Splittable> found;
  for (std::size_t i = 0; i < large.size(); ++i) {
    const TensorSpec& tensor = layout.tensors[large[i]];
    const SplitCost cost = split_cost(tensor, kinds[i], settings);
    if (cost < SplitCost::kRdaMatrix || tensor.numel() >= kLeastSplitMatrix) found.push_back({large[i], cost});
  }
  return found;
}

void sort_by_turn(std::vector<Splittable>& tensors, const Layout& layout, std::uint64_t bound) {
  const auto turn = [&](const Splittable& one) {
    const TensorSpec& spec = layout.tensors[one.tensor];
    return std::tuple<bool, SplitCost, std::uint64_t, const std::string&>(spec.numel() <= bound, one.cost, ~spec.numel(), spec.name);
  };
  std::ranges::sort(tensors, [&](const Splittable& a, const Splittable& b) { return turn(a) < turn(b); });
}

}  // namespace

Plan balanced_plan(const Layout& layout, std::uint32_t bins) { return fill_bins(layout, bins, {}, 1); }

Plan balanced_plan_with_rows(const Layout& layout, std::uint32_t bins, const Settings& settings) {
  Plan whole = balanced_plan(layout, bins);
  std::uint64_t bound = layout.numel() * 5 / (std::uint64_t{4} * bins);
  if (largest_fragment(whole) <= bound) return whole;
  std::vector<Splittable> tensors = splittable_tensors(layout, settings);
  if (tensors.empty()) return whole;

  Plan best = fill_within(layout, bins, tensors, bound);
  if (const std::uint64_t reachable = largest_fragment(best); reachable > bound) bound = reachable + reachable / 10;
  if (largest_fragment(whole) <= bound) return whole;
  sort_by_turn(tensors, layout, bound);
  for (std::size_t too_few = 0, enough = tensors.size(); too_few + 1 < enough;) {
    const std::size_t middle = std::midpoint(too_few, enough);
    Plan plan = fill_within(layout, bins, std::span(tensors).first(middle), bound);
    if (largest_fragment(plan) > bound) {
      too_few = middle;
    } else {
      enough = middle;
      best = std::move(plan);
    }
  }
  return best;
}

}  // namespace diloco
