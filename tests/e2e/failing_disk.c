/* LD_PRELOAD library that injects disk errors and delays, for failing_disk.py.
 *
 * $FAILING_DISK names a control file. While it exists, it holds one rule, "OPERATION NAME", which applies to every path
 * that contains NAME. The operations "sync", "write", "truncate" and "rename" fail with EIO; "read" makes pread fail
 * with EIO, except in a file's first page; "shorten" makes pwrite write only half of its buffer, "delay" makes each sync
 * take 0.2 s, "crawl" 0.4 s, and "stall" holds syncs while the rule lasts. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <sys/types.h>
#include <unistd.h>

static int path_fails(const char *operation, const char *path) {
    const char *control = getenv("FAILING_DISK");
    char rule[256] = "";
    if (control == NULL) return 0;
    int file = syscall(SYS_openat, AT_FDCWD, control, O_RDONLY);
    if (file < 0) return 0;
    ssize_t length = syscall(SYS_read, file, rule, sizeof rule - 1);
    syscall(SYS_close, file);
    if (length <= 0) return 0;
    size_t prefix = strlen(operation);
    if (strncmp(rule, operation, prefix) != 0 || rule[prefix] != ' ') return 0;
    return strstr(path, rule + prefix + 1) != NULL;
}

static int fd_fails(const char *operation, int fd) {
    char link[64], path[4096] = "";
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    return readlink(link, path, sizeof path - 1) > 0 && path_fails(operation, path);
}

#define REAL(name) ((__typeof__(&name))dlsym(RTLD_NEXT, #name))

static void wait_for_disk(int fd) {
    if (fd_fails("delay", fd)) usleep(200000);
    if (fd_fails("crawl", fd)) usleep(400000);
    while (fd_fails("stall", fd)) usleep(10000);
}

int fsync(int fd) {
    wait_for_disk(fd);
    if (fd_fails("sync", fd)) { errno = EIO; return -1; }
    return REAL(fsync)(fd);
}

int fdatasync(int fd) {
    wait_for_disk(fd);
    if (fd_fails("sync", fd)) { errno = EIO; return -1; }
    return REAL(fdatasync)(fd);
}

/* The first page stays readable, so that SQLite opens the database and meets the error in a query. */
#define FIRST_PAGE_BYTES 16384

ssize_t pread(int fd, void *data, size_t size, off_t offset) {
    if (offset >= FIRST_PAGE_BYTES && fd_fails("read", fd)) { errno = EIO; return -1; }
    return REAL(pread)(fd, data, size, offset);
}

ssize_t pread64(int fd, void *data, size_t size, off64_t offset) {
    if (offset >= FIRST_PAGE_BYTES && fd_fails("read", fd)) { errno = EIO; return -1; }
    return REAL(pread64)(fd, data, size, offset);
}

static size_t write_size(int fd, size_t size) {
    return size > 1 && fd_fails("shorten", fd) ? size / 2 : size;
}

ssize_t pwrite(int fd, const void *data, size_t size, off_t offset) {
    if (fd_fails("write", fd)) { errno = EIO; return -1; }
    size = write_size(fd, size);
    return REAL(pwrite)(fd, data, size, offset);
}

ssize_t pwrite64(int fd, const void *data, size_t size, off64_t offset) {
    if (fd_fails("write", fd)) { errno = EIO; return -1; }
    size = write_size(fd, size);
    return REAL(pwrite64)(fd, data, size, offset);
}

ssize_t write(int fd, const void *data, size_t size) {
    if (fd_fails("write", fd)) { errno = EIO; return -1; }
    return REAL(write)(fd, data, size);
}

int ftruncate(int fd, off_t size) {
    if (fd_fails("truncate", fd)) { errno = EIO; return -1; }
    return REAL(ftruncate)(fd, size);
}

int ftruncate64(int fd, off64_t size) {
    if (fd_fails("truncate", fd)) { errno = EIO; return -1; }
    return REAL(ftruncate64)(fd, size);
}

int rename(const char *old, const char *new) {
    if (path_fails("rename", old) || path_fails("rename", new)) { errno = EIO; return -1; }
    return REAL(rename)(old, new);
}
