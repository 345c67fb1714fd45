/* Preloaded on a test host: flock holds only within the host, and the shared file system can be made slow. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/file.h>
#include <unistd.h>

static int is_shared(int descriptor) {
  const char *shared = getenv("TEST_SHARED");
  char link[64], path[4096] = "";
  snprintf(link, sizeof link, "/proc/self/fd/%d", descriptor);
  return shared && readlink(link, path, sizeof path - 1) > 0 && !strncmp(path, shared, strlen(shared));
}

/* Each host locks a byte of its own. Like flock's, such a lock belongs to the open file, and ends with it. */
int flock(int descriptor, int how) {
  int (*real)(int, int) = dlsym(RTLD_NEXT, "flock");
  if (!is_shared(descriptor)) return real(descriptor, how);
  short type = how & LOCK_UN ? F_UNLCK : how & LOCK_SH ? F_RDLCK : F_WRLCK;
  struct flock byte = {.l_type = type, .l_whence = SEEK_SET, .l_start = atoi(getenv("TEST_HOST")), .l_len = 1};
  int result = fcntl(descriptor, how & LOCK_NB ? F_OFD_SETLK : F_OFD_SETLKW, &byte);
  return result && errno == EBADF ? 0 : result; /* a folder, or a file that isn't open for writing: unlocked */
}

ssize_t write(int descriptor, const void *bytes, size_t size) {
  static ssize_t (*real)(int, const void *, size_t);
  if (!real) real = dlsym(RTLD_NEXT, "write");
  const char *flag = getenv("TEST_SLOW_WRITES");
  if (descriptor > 2 && flag && !access(flag, F_OK) && is_shared(descriptor)) usleep(200000);
  return real(descriptor, bytes, size);
}
