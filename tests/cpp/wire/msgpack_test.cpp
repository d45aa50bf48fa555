// read_msgpack against the reader of nlohmann::json.
#include "diloco/wire/msgpack.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <nlohmann/json.hpp>
#include <random>

namespace diloco {
namespace {

bool same_value(const MsgpackValue& ours, const nlohmann::json& theirs) {
  if (const auto* flag = ours.get_if<bool>()) return theirs == *flag;
  if (const auto* text = ours.get_if<std::string_view>()) return theirs == std::string(*text);
  if (const auto* list = ours.get_if<MsgpackValue::List>()) return theirs.is_array() && std::ranges::equal(*list, theirs, same_value);
  if (const auto* entries = ours.get_if<MsgpackValue::Entries>()) {
    return theirs.is_object() && theirs.size() == entries->size() &&
           std::ranges::all_of(*entries, [&](const MsgpackValue& entry) { return same_value(entry, theirs.at(entry.key)); });
  }
  const bool natural = theirs.is_number_integer() && theirs.get<double>() >= 0.0;
  if (const auto* n = ours.get_if<std::uint64_t>()) return natural && theirs.get<std::uint64_t>() == *n;
  if (const auto* x = ours.get_if<double>()) return !natural && theirs.get<double>() == *x;
  return theirs.is_null() || theirs.is_binary();
}

void expect_read_alike(const std::vector<std::uint8_t>& bytes) {
  std::pmr::monotonic_buffer_resource memory;
  const auto theirs = nlohmann::json::from_msgpack(bytes);
  EXPECT_TRUE(same_value(read_msgpack(std::as_bytes(std::span(bytes)), memory), theirs)) << theirs.dump().substr(0, 200);
}

TEST(Msgpack, ReadsEveryFormOfAnInteger) {
  for (int n = -32; n < 128; ++n) expect_read_alike({static_cast<std::uint8_t>(n)});
  std::mt19937 random(1);
  for (std::uint8_t tag = 0xcc; tag <= 0xd3; ++tag) {
    for (const std::uint8_t first : {0x00, 0x7f, 0x80, 0xff}) {
      std::vector<std::uint8_t> bytes{tag, first};
      while (bytes.size() <= 1U << (tag % 4)) bytes.push_back(static_cast<std::uint8_t>(random()));
      expect_read_alike(bytes);
    }
  }
}

TEST(Msgpack, ReadsEveryFormOfALength) {
  using nlohmann::json;
  for (const std::size_t size : {0, 1, 15, 16, 31, 32, 255, 256, 65536}) {
    const std::vector<std::uint8_t> bytes(size, 7);
    json map = json::object();
    for (std::size_t i = 0; i < size; ++i) map[std::to_string(i)] = i;
    const json all = {std::string(size, 'a'), bytes, map, json::binary(bytes), json::binary(bytes, 3), nullptr, true, false, 0.5, -0.1};
    expect_read_alike(json::to_msgpack({{std::string(size, 'k'), all}}));
  }
}

TEST(Msgpack, NestedCountsThatLieShareOneLimitOfMemory) {
  std::vector<std::uint8_t> bytes;
  for (int depth = 0; depth < kMaxMsgpackDepth; ++depth) bytes.insert(bytes.end(), {0xdd, 0x00, 0x0f, 0x00, 0x00});
  bytes.resize(kMaxMsgpackValues);
  std::vector<MsgpackValue> room(kMaxMsgpackValues);
  std::pmr::monotonic_buffer_resource memory(room.data(), std::span(room).size_bytes(), std::pmr::null_memory_resource());
  EXPECT_THROW(read_msgpack(std::as_bytes(std::span(bytes)), memory), std::runtime_error);  // not std::bad_alloc
}

}  // namespace
}  // namespace diloco
