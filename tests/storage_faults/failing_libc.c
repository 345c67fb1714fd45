/* Preloaded, it fails the nth write, fsync or close of a file below a folder, and loses data as an NFS client would:
   the second half of the file becomes zeros, and only that one call reports it. */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

static char folder[4096], function[16];
static int error;
int calls_left; /* positive if the fault has not struck */

void arm(const char *below, const char *name, int nth, int number) {
  strcpy(folder, below), strcpy(function, name), calls_left = nth, error = number;
}

static int strikes(const char *name, int fd) {
  char link[40], path[4096] = "";
  struct stat file;
  if (calls_left <= 0 || strcmp(name, function) || fstat(fd, &file)) return 0;
  if (!strcmp(name, "close") && !(fcntl(fd, F_GETFL) & O_ACCMODE)) return 0;
  sprintf(link, "/proc/self/fd/%d", fd);
  if (readlink(link, path, 4095) < 0 || strncmp(path, folder, strlen(folder)) || --calls_left) return 0;
  return !S_ISREG(file.st_mode) || !(truncate(link, file.st_size / 2) || truncate(link, file.st_size));
}

ssize_t write(int fd, const void *data, size_t size) {
  return strikes("write", fd) ? errno = error, -1 : syscall(SYS_write, fd, data, size);
}

int fsync(int fd) { return strikes("fsync", fd) ? errno = error, -1 : syscall(SYS_fsync, fd); }

int close(int fd) {
  int fails = strikes("close", fd), result = syscall(SYS_close, fd);
  return fails ? errno = error, -1 : result;
}
