// A set of tokens, or of positions in the endless order of a dataset's samples, in which epoch e begins at e times the dataset's length.
#pragma once

#include <algorithm>
#include <cstdint>
#include <iterator>
#include <map>
#include <vector>

namespace diloco::syncer_core {

class SampleSpans {
 public:
  SampleSpans() = default;
  explicit SampleSpans(const std::vector<std::uint64_t>& edges) {
    for (std::size_t at = 0; at + 1 < edges.size(); at += 2) add(edges[at], edges[at + 1]);
  }

  bool empty() const { return ends_.empty(); }
  std::size_t size() const { return ends_.size(); }             // in spans
  std::uint64_t first() const { return ends_.begin()->first; }  // The set must not be empty.

  std::uint64_t samples() const {
    std::uint64_t sum = 0;
    for (const auto& [begin, end] : ends_) sum += end - begin;
    return sum;
  }

  // The begin and the end of each span, in rising order.
  std::vector<std::uint64_t> edges() const {
    std::vector<std::uint64_t> all;
    for (const auto& [begin, end] : ends_) all.insert(all.end(), {begin, end});
    return all;
  }

  void add(std::uint64_t begin, std::uint64_t end) {
    if (begin >= end) return;
    auto at = ends_.upper_bound(begin);
    if (at != ends_.begin() && std::prev(at)->second >= begin) --at;
    for (; at != ends_.end() && at->first <= end; at = ends_.erase(at)) {
      begin = std::min(begin, at->first);
      end = std::max(end, at->second);
    }
    ends_.emplace(begin, end);
  }

  void add(const SampleSpans& other) {
    for (const auto& [begin, end] : other.ends_) add(begin, end);
  }

  // The first position from this one on that is not in the set.
  std::uint64_t end_of(std::uint64_t position) const {
    const auto after = ends_.upper_bound(position);
    return after == ends_.begin() ? position : std::max(position, std::prev(after)->second);
  }
  bool contains(std::uint64_t position) const { return end_of(position) > position; }

  SampleSpans without(const SampleSpans& other) const {
    SampleSpans rest;
    auto cut = other.ends_.begin();
    for (const auto& [first, end] : ends_) {
      std::uint64_t begin = first;
      for (; cut != other.ends_.end() && cut->first < end; ++cut) {
        rest.add(begin, cut->first);
        begin = std::max(begin, cut->second);
        if (cut->second > end) break;
      }
      rest.add(begin, end);
    }
    return rest;
  }

  // The lowest `count` positions that are not in the set.
  SampleSpans lowest_missing(std::uint64_t count) const {
    SampleSpans missing;
    std::uint64_t from = 0;
    for (const auto& [begin, end] : ends_) {
      const std::uint64_t taken = std::min(count, begin - from);
      missing.add(from, from + taken);
      count -= taken;
      from = end;
    }
    missing.add(from, from + count);
    return missing;
  }

  void keep_lowest(std::size_t spans) {
    while (ends_.size() > spans) ends_.erase(std::prev(ends_.end()));
  }

 private:
  std::map<std::uint64_t, std::uint64_t> ends_;  // The key is the begin. No two spans touch.
};

}  // namespace diloco::syncer_core
