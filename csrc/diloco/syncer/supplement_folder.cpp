#include "diloco/syncer/supplement_folder.h"

#include <fcntl.h>
#include <fmt/format.h>
#include <unistd.h>

#include <algorithm>
#include <cerrno>

#include "diloco/base/amounts.h"
#include "diloco/base/checksum.h"
#include "diloco/base/errors.h"
#include "diloco/storage/disk.h"

namespace diloco {
namespace {

namespace fs = std::filesystem;

constexpr const char* kReceived = "received";

// It follows no symbolic link, and waits for no pipe.
class SupplementFile {
 public:
  SupplementFile(const fs::path& path, int flags)
      : path_(path), descriptor_(::open(path.c_str(), flags | O_NOFOLLOW | O_NONBLOCK | O_CLOEXEC, 0644)) {
    checked(descriptor_, "cannot be opened");
  }
  ~SupplementFile() { ::close(descriptor_); }
  SupplementFile(const SupplementFile&) = delete;
  SupplementFile& operator=(const SupplementFile&) = delete;

  std::uint64_t size() const { return checked(::lseek(descriptor_, 0, SEEK_END), "cannot be read"); }

  std::string piece(std::uint64_t offset, std::uint64_t bytes = kSupplementPieceBytes) const {
    std::string data(std::min(bytes, kSupplementPieceBytes), '\0');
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

bool is_supplement(std::string_view name) { return name == "form.zip" || is_numbered(name, "form-") || is_numbered(name, "constants-"); }

std::string list_supplements(const fs::path& folder) {
  std::string lines;
  if (!fs::exists(folder)) return lines;
  for (const auto& entry : fs::directory_iterator(folder)) {
    if (const std::string name = entry.path().filename(); is_supplement(name) && fs::is_regular_file(entry.symlink_status())) {
      lines += fmt::format("{} {} {}\n", name, entry.file_size(), supplement_stamp(entry));
    }
  }
  return lines;
}

// The reply says how many bytes of the file are here. A piece that does not continue them is left out.
OutFrame put_supplement(const fs::path& file, const Header& request, std::string_view piece) {
  const fs::path draft = file.parent_path() / fmt::format("part-{}.{:x}.{}", file.filename().string(), request.transfer, request.total);
  if (!fs::exists(draft) && fs::exists(file) && supplement_stamp(file) == request.transfer) {
    return supplement_reply(SupplementOutcome::kDone, {}, request.total);
  }
  const SupplementFile out(draft, O_WRONLY | O_CREAT | O_APPEND);
  const std::uint64_t lacking = request.total - out.size();
  if (const auto room = fs::space(draft).available; lacking > room / 2) {  // The weights need room too.
    throw StorageError(fmt::format("expected twice {} free on the syncer's disk, got {}", bytes_text(lacking), bytes_text(room)));
  }
  const bool continues = request.offset == out.size();
  if (continues) out.append(piece.substr(0, lacking));
  if (out.size() == request.total) fs::rename(draft, file);
  return supplement_reply(SupplementOutcome::kDone, continues ? "" : "left out", out.size());
}

// A learner that shares the state directory removes that folder at its first step.
bool receives(const fs::path& learners) { return fs::is_directory(fs::symlink_status(learners / kReceived)) && !fs::is_symlink(learners); }

OutFrame serve_in(const fs::path& learners, bool receiving, const Header& request, std::string_view body) {
  using enum SupplementOutcome;
  const fs::path folder = receiving ? learners / kReceived : learners;
  const auto verb = static_cast<SupplementVerb>(request.flags);
  if (verb == SupplementVerb::kList) return supplement_reply(kDone, list_supplements(folder));
  const std::string_view name = body.substr(0, body.find('\n'));
  if (verb > SupplementVerb::kRemove || name == body || !is_supplement(name)) {
    return supplement_reply(kRefused, "expected a known request, and a line with the name of a supplement");
  }
  const fs::path file = folder / name;
  if (verb == SupplementVerb::kGet) return supplement_reply(kDone, SupplementFile(file, O_RDONLY).piece(request.offset, request.total));
  if (!receiving) return supplement_reply(kNotWanted);
  if (verb == SupplementVerb::kPut) return put_supplement(file, request, body.substr(name.size() + 1));
  fs::remove(file);
  return supplement_reply(kDone);
}

OutFrame serve_in(const fs::path& learners, const Header& request, std::string_view body) {
  try {
    if (receives(learners)) return serve_in(learners, true, request, body);
  } catch (const std::exception&) {
    if (receives(learners)) throw;
  }
  return serve_in(learners, false, request, body);
}

}  // namespace

// Frozen weights are large, and their name has a digest already.
std::uint64_t supplement_stamp(const fs::path& file) {
  const SupplementFile in(file, O_RDONLY);
  if (file.filename().string().starts_with("form-")) return in.size();
  Checksum sum;
  for (std::uint64_t at = 0; at < in.size(); at += kSupplementPieceBytes) {
    const std::string piece = in.piece(at);
    sum.update(std::as_bytes(std::span(piece)));
  }
  return sum.digest();
}

OutFrame supplement_reply(SupplementOutcome outcome, std::string body, std::uint64_t offset) {
  return {Header{.type = MessageType::kSupplement, .flags = static_cast<std::uint8_t>(outcome), .offset = offset}, std::move(body), {}};
}

OutFrame serve_supplement(const fs::path& state_dir, const Header& request, std::string_view body) {
  try {
    return state_dir.empty() ? supplement_reply(SupplementOutcome::kNotWanted) : serve_in(state_dir / "learners", request, body);
  } catch (const std::exception& error) {
    return supplement_reply(SupplementOutcome::kRefused, error.what());
  }
}

}  // namespace diloco
