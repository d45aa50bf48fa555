#include "diloco/syncer/extra_files.h"

#include <fcntl.h>
#include <fmt/format.h>
#include <unistd.h>

#include <algorithm>
#include <cerrno>
#include <chrono>

#include "diloco/base/amounts.h"
#include "diloco/base/checksum.h"
#include "diloco/base/errors.h"
#include "diloco/storage/disk.h"
#include "diloco/storage/state_directory.h"

namespace diloco {
namespace {

namespace fs = std::filesystem;

constexpr const char* kReceived = "received";
constexpr const char* kHostedLog = "events.jsonl";
constexpr const char* kManifestFile = "manifest.json";

// It follows no symbolic link, and waits for no pipe.
class ExtraFile {
 public:
  ExtraFile(const fs::path& path, int flags)
      : path_(path), descriptor_(::open(path.c_str(), flags | O_NOFOLLOW | O_NONBLOCK | O_CLOEXEC, 0644)) {
    checked(descriptor_, "cannot be opened");
  }
  ~ExtraFile() { ::close(descriptor_); }
  ExtraFile(const ExtraFile&) = delete;
  ExtraFile& operator=(const ExtraFile&) = delete;

  std::uint64_t size() const { return checked(::lseek(descriptor_, 0, SEEK_END), "cannot be read"); }

  std::string piece(std::uint64_t offset, std::uint64_t bytes = kObjectPieceBytes) const {
    std::string data(std::min(bytes, kObjectPieceBytes), '\0');
    data.resize(checked(::pread(descriptor_, data.data(), data.size(), static_cast<off_t>(offset)), "cannot be read"));
    return data;
  }

  void append(std::string_view data) const {
    while (!data.empty()) data.remove_prefix(checked(::write(descriptor_, data.data(), data.size()), "cannot be written"));
    checked(::fdatasync(descriptor_), "cannot be written");
  }

 private:
  std::uint64_t checked(std::int64_t result, const char* what) const {
    check_disk(result < 0 ? errno : 0, path_, what);
    return static_cast<std::uint64_t>(result);
  }

  std::string path_;
  int descriptor_;
};

bool is_numbered(std::string_view name, std::string_view prefix) {
  const std::size_t end = name.find_first_not_of("0123456789abcdef", prefix.size());
  return name.starts_with(prefix) && end <= prefix.size() + 16 && name.substr(end) == ".safetensors";
}

bool is_extra_file(std::string_view name) { return name == "form.zip" || is_numbered(name, "form-") || is_numbered(name, "constants-"); }

std::string list_files(const fs::path& folder) {
  std::string lines;
  if (!fs::exists(folder)) return lines;
  for (const auto& entry : fs::directory_iterator(folder)) {
    if (const std::string name = entry.path().filename(); is_extra_file(name) && fs::is_regular_file(entry.symlink_status())) {
      lines += fmt::format("{} {} {}\n", name, entry.file_size(), file_stamp(entry));
    }
  }
  return lines;
}

// The log grows, so it has no stamp.
std::string list_shard_files(const fs::path& folder) {
  std::string lines;
  if (fs::exists(folder / kHostedLog)) lines = fmt::format("{} {} 0\n", kHostedLog, fs::file_size(folder / kHostedLog));
  const auto state = read_state(folder, [](const RunModel&, FragmentId) { return false; });
  if (!state || state->before) return lines;
  for (const auto& versions : state->manifest.fragments) {
    if (!versions.empty()) lines += fmt::format("{} {} {}\n", versions.front().name, versions.front().bytes, versions.front().checksum);
  }
  return lines + fmt::format("{} {} {}\n", kManifestFile, fs::file_size(folder / kManifestFile), file_stamp(folder / kManifestFile));
}

OutFrame read_list(const std::string& list, const ObjectRequest& request) {
  return reply_frame(request, ObjectOutcome::kDone, list.substr(request.offset, request.piece_bytes(list.size())), list.size());
}

OutFrame read_piece(const fs::path& file, const ObjectRequest& request) {
  const ExtraFile in(file, O_RDONLY);
  return reply_frame(request, ObjectOutcome::kDone, in.piece(request.offset, request.count), in.size());
}

// Gives the draft its name, and removes those of uploads that were given up.
void complete(const fs::path& draft, const fs::path& file) {
  fs::rename(draft, file);
  const auto long_ago = fs::last_write_time(file) - std::chrono::hours(24);
  for (const auto& entry : fs::directory_iterator(file.parent_path())) {
    if (entry.path().filename().string().starts_with("part-") && entry.last_write_time() < long_ago) fs::remove(entry);
  }
}

// The reply says how many bytes of the file are here. A piece that does not continue them is left out.
OutFrame write_piece(const fs::path& file, const ObjectRequest& request) {
  const fs::path draft = file.parent_path() / fmt::format("part-{}.{:x}.{}", request.name, request.stamp, request.count);
  if (!fs::exists(draft) && fs::exists(file) && file_stamp(file) == request.stamp) {
    return reply_frame(request, ObjectOutcome::kSkipped, {}, request.count);
  }
  const ExtraFile out(draft, O_WRONLY | O_CREAT | O_APPEND);
  const std::uint64_t lacking = request.count - out.size();
  if (const auto room = fs::space(draft).available; lacking > room / 2) {  // The weights need room too.
    throw StorageError(fmt::format("expected twice {} free on the syncer's disk, got {}", bytes_text(lacking), bytes_text(room)));
  }
  const bool continues = request.offset == out.size();
  if (continues) out.append(std::string_view(request.data).substr(0, lacking));
  if (out.size() == request.count) complete(draft, file);
  return reply_frame(request, continues ? ObjectOutcome::kDone : ObjectOutcome::kSkipped, {}, out.size());
}

// A learner that shares the state directory removes that folder at its first step.
bool receives(const fs::path& learners) { return fs::is_directory(fs::symlink_status(learners / kReceived)) && !fs::is_symlink(learners); }

OutFrame serve_in(const fs::path& folder, bool receiving, const ObjectRequest& request) {
  using enum ObjectOutcome;
  const bool reads = request.verb == ObjectVerb::kRead;
  if (!reads && !receiving) return reply_frame(request, kSkipped, {}, request.count);
  if (reads && request.name.empty()) return read_list(list_files(folder), request);
  if (folder.empty() || !is_extra_file(request.name)) throw StorageError("expected the name of one of the model's files");
  const fs::path file = folder / request.name;
  if (reads) return read_piece(file, request);
  if (request.verb == ObjectVerb::kWrite) return write_piece(file, request);
  fs::remove(file);
  return reply_frame(request, kDone);
}

OutFrame serve_in(const fs::path& learners, const ObjectRequest& request) {
  try {
    if (receives(learners)) return serve_in(learners / kReceived, true, request);
  } catch (const std::exception&) {
    if (receives(learners)) throw;
  }
  return serve_in(learners, false, request);
}

}  // namespace

// Frozen weights are large, and their name has a digest already.
std::uint64_t file_stamp(const fs::path& file) {
  const ExtraFile in(file, O_RDONLY);
  if (file.filename().string().starts_with("form-")) return in.size();
  Checksum sum;
  for (std::uint64_t at = 0; at < in.size(); at += kObjectPieceBytes) {
    const std::string piece = in.piece(at);
    sum.update(std::as_bytes(std::span(piece)));
  }
  return sum.digest();
}

OutFrame serve_file(const fs::path& state_dir, const ObjectRequest& request) {
  try {
    return state_dir.empty() ? serve_in({}, false, request) : serve_in(state_dir / "learners", request);
  } catch (const std::exception& error) {
    return reply_frame(request, ObjectOutcome::kFailed, error.what());
  }
}

OutFrame serve_shard_file(const fs::path& folder, const ObjectRequest& request) {
  try {
    const std::string& name = request.name;
    if (name.empty()) return read_list(list_shard_files(folder), request);
    const bool is_fragment = name.starts_with("fragment-") && name.find('/') == std::string::npos;
    if (!is_fragment && name != kHostedLog && name != kManifestFile) throw StorageError("expected the name of one of the shard's files");
    return read_piece(folder / name, request);
  } catch (const std::exception& error) {
    return reply_frame(request, ObjectOutcome::kFailed, error.what());
  }
}

}  // namespace diloco
