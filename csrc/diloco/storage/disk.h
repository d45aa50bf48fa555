// The calls by which anything reaches the disk: the kernel's, one by one. Tests put a disk in between that fails, or dies,
// at any of them.
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>
#include <string>
#include <vector>

namespace diloco {

// Every call answers 0 or an errno. Thread-safe as the kernel is.
class Disk {
 public:
  virtual ~Disk() = default;
  virtual int create(const std::string& path, int* file);  // new or emptied, for writing
  virtual int write(int file, std::span<const std::byte> bytes, std::size_t* written);  // possibly less than all
  virtual int sync(int file);
  virtual int close(int file);
  virtual int rename(const std::string& from, const std::string& to);
  virtual int remove(const std::string& path);
  virtual int sync_directory(const std::string& path);
};

using Pieces = std::vector<std::span<const std::byte>>;
// Creates a file, writes all pieces one after the other and has them on the disk when it returns. Throws StorageError with the
// step that failed; then the file is removed as far as that goes.
void write_file(Disk& disk, const std::string& path, const Pieces& pieces);
// Throws StorageError, naming the path, if `error` is not 0. `what`: "cannot be renamed".
void check_disk(int error, const std::string& path, const char* what);

}  // namespace diloco
