/* Preloaded into an agent: while the file $STUCK_DISK_FLAG exists, each call that changes a file waits. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <unistd.h>

static void wait_for_disk(void) {
  const char *flag = getenv("STUCK_DISK_FLAG");
  while (flag && access(flag, F_OK) == 0) usleep(20000);
}

static int is_on_disk(int fd) {
  struct stat info;
  return fstat(fd, &info) == 0 && (S_ISREG(info.st_mode) || S_ISDIR(info.st_mode));
}

#define STUCK(type, name, parameters, arguments, condition)   \
  type name parameters {                                      \
    if (condition) wait_for_disk();                           \
    return ((type(*) parameters)dlsym(RTLD_NEXT, #name)) arguments; \
  }

STUCK(int, fsync, (int fd), (fd), 1)
STUCK(int, fdatasync, (int fd), (fd), 1)
STUCK(ssize_t, write, (int fd, const void *data, size_t size), (fd, data, size), is_on_disk(fd))
STUCK(ssize_t, pwrite, (int fd, const void *data, size_t size, off_t at), (fd, data, size, at), 1)
STUCK(ssize_t, pwrite64, (int fd, const void *data, size_t size, off64_t at), (fd, data, size, at), 1)
STUCK(int, mkdir, (const char *path, mode_t mode), (path, mode), 1)
STUCK(int, unlink, (const char *path), (path), 1)
STUCK(int, unlinkat, (int folder, const char *path, int flags), (folder, path, flags), 1)
STUCK(int, rename, (const char *old, const char *new), (old, new), 1)
STUCK(int, renameat, (int from, const char *old, int to, const char *new), (from, old, to, new), 1)
