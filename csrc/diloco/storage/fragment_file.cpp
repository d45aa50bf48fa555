#include "diloco/storage/fragment_file.h"

#include <algorithm>
#include <cstring>
#include <set>
#include <utility>

#include <fmt/format.h>
#include <nlohmann/json.hpp>

#include "diloco/base/checksum.h"
#include "diloco/base/errors.h"
#include "diloco/storage/regular_file.h"

namespace diloco {
namespace {

constexpr std::uint64_t kMostHeaderBytes = 100'000'000;  // the format's own limit

using Row = MergedTable::value_type;
static_assert(sizeof(Row) == 2 * sizeof(std::uint64_t), "rows are written as they lie in memory");

// Ordered as the bytes are.
std::string header_of(const RunModel& model, FragmentId p, const SavedFragment& saved) {
  const Fragment& fragment = model.plan.fragments[p];
  const std::uint64_t arrays = saved.state->outer_state && fragment.numel > 0
                                   ? saved.state->outer_state->size() / sizeof(float) / fragment.numel
                                   : 0;
  nlohmann::ordered_json header;
  header["__metadata__"] = {{"format", fragment.rows.empty() ? "diloco.fragment.1" : "diloco.fragment.2"},
                            {"fragment", std::to_string(p)},
                            {"version", to_string(saved.state->version)},
                            {"outer_steps", std::to_string(saved.state->outer_steps)},
                            {"clock", std::to_string(saved.clock)},
                            {"round", std::to_string(saved.round)}};
  nlohmann::json trained = nlohmann::json::array();
  for (const auto& [incarnation, row] : saved.trained) trained.push_back({incarnation, row.learner, row.tokens});
  if (!trained.empty()) header["__metadata__"]["trained"] = trained.dump();
  std::uint64_t end = 0;
  const auto add = [&](const std::string& name, const char* dtype, const auto& shape, std::uint64_t bytes) {
    header[name] = {{"dtype", dtype}, {"shape", shape}, {"data_offsets", {end, end + bytes}}};
    end += bytes;
  };
  for (std::uint64_t array = 0; array <= arrays; ++array) {
    const std::string kind = array == 0 ? "theta." : fmt::format("outer{}.", array - 1);
    for (const std::uint32_t index : fragment.tensors) {
      const TensorSpec tensor = block_of(model.layout.tensors[index], fragment.rows_of(index));
      add(kind + tensor.name, "F32", tensor.shape, tensor.numel() * sizeof(float));
    }
  }
  add("merged_to", "U64", std::vector<std::uint64_t>{saved.merged.size(), 2}, saved.merged.size() * sizeof(Row));
  std::string text = header.dump();
  text.resize((text.size() + 7) / 8 * 8, ' ');
  return text;
}

class Reader : RegularFile {
 public:
  Reader(const std::string& path, std::uint64_t expected) : RegularFile(path) {
    if (left() != expected) fail(fmt::format("has {} bytes, {} were written", left(), expected));
  }
  void read(void* to, std::uint64_t bytes) {
    RegularFile::read(to, bytes);
    checksum_.update({static_cast<const std::byte*>(to), bytes});
  }
  std::uint64_t digest() const { return checksum_.digest(); }
  using RegularFile::fail, RegularFile::left;

 private:
  Checksum checksum_;
};

// Returns the number of rows of merged_to.
std::uint64_t read_header(Reader& reader, SavedFragment& saved, FragmentState& state) {
  std::uint64_t size = 0;
  reader.read(&size, sizeof size);
  if (size > std::min(reader.left(), kMostHeaderBytes)) reader.fail("has a header that is longer than the file");
  std::string text(size, '\0');
  reader.read(text.data(), size);
  try {
    const auto header = nlohmann::json::parse(text);
    const auto& metadata = header.at("__metadata__");
    const auto number = [&](const char* key) { return std::stoull(metadata.at(key).get<std::string>()); };
    saved.clock = number("clock");
    saved.round = number("round");
    state.outer_steps = number("outer_steps");
    for (const auto& row : nlohmann::json::parse(metadata.value("trained", "[]"))) {
      saved.trained[row.at(0).get_ref<const std::uint64_t&>()] = {row.at(1), row.at(2).get_ref<const std::uint64_t&>()};
    }
    return header.at("merged_to").at("shape").at(0).get_ref<const std::uint64_t&>();  // converts nothing
  } catch (const std::exception& error) {
    reader.fail(fmt::format("is damaged: {}", error.what()));
  }
}

}  // namespace

StoredFile write_fragment(Disk& disk, const std::string& directory, const std::string& name, const RunModel& model,
                          FragmentId fragment, const SavedFragment& saved) {
  const std::string header = header_of(model, fragment, saved);
  const std::uint64_t size = header.size();
  Pieces pieces = {std::as_bytes(std::span(&size, 1)), std::as_bytes(std::span(header)), saved.state->theta->bytes()};
  if (saved.state->outer_state) pieces.push_back(saved.state->outer_state->bytes());
  pieces.push_back(std::as_bytes(std::span(saved.merged)));
  StoredFile file{saved.state->version, name, 0, 0};
  Checksum checksum;
  for (const auto& piece : pieces) {
    checksum.update(piece);
    file.bytes += piece.size();
  }
  file.checksum = checksum.digest();
  write_file(disk, directory + "/" + name, pieces);
  return file;
}

TrainedTable read_trained(const std::string& directory, const StoredFile& file) {
  Reader reader(directory + "/" + file.name, file.bytes);
  SavedFragment saved;
  FragmentState state;
  read_header(reader, saved, state);
  return std::move(saved.trained);
}

SavedFragment read_fragment(const std::string& directory, const StoredFile& file, const RunModel& model,
                            FragmentId fragment) {
  Reader reader(directory + "/" + file.name, file.bytes);
  const std::uint64_t theta_bytes = model.plan.fragments.at(fragment).numel * sizeof(float);
  // Whatever a changed header says, nothing larger than the file is made of it.
  SavedFragment saved;
  auto state = std::make_shared<FragmentState>();
  state->version = file.version;
  const std::uint64_t rows = read_header(reader, saved, *state);
  if (reader.left() < theta_bytes || rows > (reader.left() - theta_bytes) / sizeof(Row)) {
    reader.fail("is damaged: it is shorter than its header says");
  }
  state->theta = Buffer::make(theta_bytes);
  reader.read(state->theta->data(), theta_bytes);
  if (const std::uint64_t outer = reader.left() - rows * sizeof(Row); outer > 0) {
    state->outer_state = Buffer::make(outer);
    reader.read(state->outer_state->data(), outer);
  }
  saved.merged.resize(rows);
  reader.read(saved.merged.data(), rows * sizeof(Row));
  saved.state = std::move(state);
  if (reader.digest() != file.checksum) reader.fail("is damaged: its checksum is not the one in the manifest");
  std::set<Incarnation> seen;
  for (const Row& row : saved.merged) {
    if (!seen.insert(row.first).second) reader.fail("is damaged: merged_to repeats an incarnation");
  }
  return saved;
}

}  // namespace diloco
