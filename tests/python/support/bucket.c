// Makes every path with "/bucket/" in it behave like a mounted bucket, in the processes that preload this. All files have one mode, and
// there are no links, locks, pipes, settable times or renames of folders. With -DNO_RENAME, files cannot be renamed either.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <linux/fcntl.h>
#include <stdio.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#define REAL(name) ((int (*)())dlsym(RTLD_NEXT, #name))
#define REFUSED (errno = ENOTSUP, -1)

static int there(int folder, const char* path) {
  char link[64] = "/proc/self/cwd", whole[8192] = "";
  if (folder != AT_FDCWD) sprintf(link, "/proc/self/fd/%d", folder);
  if (path[0] != '/' && readlink(link, whole, 4000) > 0) strcat(whole, "/");
  return strstr(strncat(whole, path, 4000), "/bucket/") != NULL;
}

int open(const char* path, int flags, int mode) {
  const int file = REAL(open)(path, flags, mode);
  if (file >= 0 && (flags & O_CREAT) && there(file, "")) REAL(fchmod)(file, 0666);
  return file;
}
int open64(const char* path, int flags, int mode) { return open(path, flags, mode); }
int chmod(const char* path, mode_t mode) { return there(AT_FDCWD, path) ? 0 : REAL(chmod)(path, mode); }
int fchmod(int file, mode_t mode) { return there(file, "") ? 0 : REAL(fchmod)(file, mode); }

int linkat(int a, const char* from, int b, const char* to, int how) { return there(b, to) ? REFUSED : REAL(linkat)(a, from, b, to, how); }
int link(const char* from, const char* to) { return linkat(AT_FDCWD, from, AT_FDCWD, to, 0); }
int symlink(const char* from, const char* to) { return there(AT_FDCWD, to) ? REFUSED : REAL(symlink)(from, to); }
int mkfifo(const char* path, mode_t mode) { return there(AT_FDCWD, path) ? REFUSED : REAL(mkfifo)(path, mode); }

int flock(int file, int how) { return there(file, "") ? REFUSED : REAL(flock)(file, how); }
int fcntl(int file, int what, void* with) { return what == F_OFD_SETLK && there(file, "") ? REFUSED : REAL(fcntl)(file, what, with); }
int fcntl64(int file, int what, void* with) { return fcntl(file, what, with); }

int utimensat(int folder, const char* path, const struct timespec times[2], int how) {
  return there(folder, path) ? REFUSED : REAL(utimensat)(folder, path, times, how);
}

int rename(const char* from, const char* to) {
#ifndef NO_RENAME
  struct stat found;
  if (lstat(from, &found) != 0 || !S_ISDIR(found.st_mode)) return REAL(rename)(from, to);
#endif
  return there(AT_FDCWD, to) ? REFUSED : REAL(rename)(from, to);
}
