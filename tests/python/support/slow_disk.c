// Preloaded into a site's processes, this makes their tensor files below SLOW_DISK share one disk of SLOW_DISK_RATE bytes per second.
// Logs and records are left alone, because they do not grow with the model. So are reads through mmap().
#define _GNU_SOURCE
#include <fcntl.h>
#include <limits.h>
#include <sched.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/file.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

enum { kPieceBytes = 64 << 10, kSmallBytes = 4 << 10 };

static int is_slow(int fd, size_t size) {
  const char* root = getenv("SLOW_DISK");
  char link[32], path[PATH_MAX] = {0};
  if (!root || size <= kSmallBytes) return 0;
  snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
  if (readlink(link, path, sizeof path - 1) < 0 || strncmp(path, root, strlen(root)) != 0) return 0;
  return !strstr(path, ".json") && !strstr(path, ".log") && !strstr(path, ".html");
}

static int sleep_for(void* time) { return (int)syscall(SYS_nanosleep, time, NULL); }

// Takes the disk's lock for as long as the bytes need. CLONE_VFORK puts the caller into state D meanwhile, as a real disk does.
static ssize_t pay_for(ssize_t bytes) {
  if (bytes <= 0) return bytes;
  const double seconds = (double)bytes / atof(getenv("SLOW_DISK_RATE"));
  struct timespec time = {(time_t)seconds, (long)((seconds - (double)(time_t)seconds) * 1e9)};
  _Alignas(16) char stack[16 << 10];
  sigset_t all, before;
  sigfillset(&all);
  pthread_sigmask(SIG_BLOCK, &all, &before);
  const int disk = open(getenv("SLOW_DISK"), O_RDONLY | O_CLOEXEC);
  flock(disk, LOCK_EX);
  clone(sleep_for, stack + sizeof stack, CLONE_VM | CLONE_VFORK | CLONE_THREAD | CLONE_SIGHAND | CLONE_FILES, &time);
  close(disk);
  pthread_sigmask(SIG_SETMASK, &before, NULL);
  usleep(200);  // Another writer gets its turn.
  return bytes;
}

static ssize_t transfer(long call, int fd, const void* data, size_t size, off_t offset) {
  if (!is_slow(fd, size)) return syscall(call, fd, data, size, offset);
  size_t done = 0;
  while (done < size) {
    const size_t piece = size - done < kPieceBytes ? size - done : kPieceBytes;
    const ssize_t moved = pay_for(syscall(call, fd, (const char*)data + done, piece, offset + done));
    if (moved <= 0) return done ? (ssize_t)done : moved;
    done += moved;
  }
  return done;
}

ssize_t read(int fd, void* data, size_t size) { return transfer(SYS_read, fd, data, size, 0); }
ssize_t write(int fd, const void* data, size_t size) { return transfer(SYS_write, fd, data, size, 0); }
ssize_t pread(int fd, void* data, size_t size, off_t at) { return transfer(SYS_pread64, fd, data, size, at); }
ssize_t pread64(int fd, void* data, size_t size, off_t at) { return transfer(SYS_pread64, fd, data, size, at); }
ssize_t pwrite(int fd, const void* data, size_t size, off_t at) { return transfer(SYS_pwrite64, fd, data, size, at); }
ssize_t pwrite64(int fd, const void* data, size_t size, off_t at) { return transfer(SYS_pwrite64, fd, data, size, at); }
