#include "diloco/storage/file_lock.h"

#include <fcntl.h>
#include <sys/file.h>
#include <unistd.h>

#include <cerrno>

namespace diloco {

LockOutcome try_lock(int fd, bool exclusive) {
  if (TEMP_FAILURE_RETRY(::flock(fd, (exclusive ? LOCK_EX : LOCK_SH) | LOCK_NB)) == 0) return LockOutcome::kLocked;
  if (errno == EWOULDBLOCK) return LockOutcome::kHeld;
  struct flock whole{};
  whole.l_type = exclusive ? F_WRLCK : F_RDLCK;
  whole.l_whence = SEEK_SET;
  if (TEMP_FAILURE_RETRY(::fcntl(fd, F_OFD_SETLK, &whole)) == 0) return LockOutcome::kLocked;
  return errno == EAGAIN || errno == EACCES ? LockOutcome::kHeld : LockOutcome::kUnsupported;
}

}  // namespace diloco
