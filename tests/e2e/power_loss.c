/* LD_PRELOAD library that tracks which bytes would survive a power loss, for test_power_loss.py.
 *
 * Each file under $POWER_LOSS_DATA_DIR has a shadow file at the same relative path under $POWER_LOSS_SHADOW_DIR. fsync
 * copies the dirty ranges to the shadow file instead of syncing. Directory operations (create, rename, unlink) are
 * treated as immediately durable. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/types.h>
#include <unistd.h>

#define REAL(name) ((__typeof__(&name))dlsym(RTLD_NEXT, #name))
#define FILES_MAX 64
#define RANGES_MAX 4096

struct range { off_t from, to; };

/* A file's dirty ranges since its last sync. Once the array is full, the last range grows to cover new writes. */
static struct file {
    dev_t device;
    ino_t inode;
    off_t truncated_to; /* smallest size passed to ftruncate since the last sync, or -1 */
    int count;
    struct range ranges[RANGES_MAX];
} files[FILES_MAX];
static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;

/* Store the shadow file's path in `shadow`. Return 0 if `path` is not tracked. */
static int shadow_path(const char *path, char *shadow, size_t size) {
    const char *disk = getenv("POWER_LOSS_DATA_DIR"), *synced = getenv("POWER_LOSS_SHADOW_DIR");
    if (disk == NULL || synced == NULL || strncmp(path, disk, strlen(disk)) != 0) return 0;
    return snprintf(shadow, size, "%s%s", synced, path + strlen(disk)) < (int)size;
}

static int shadow_path_of_fd(int fd, char *shadow, size_t size) {
    char link[64], path[4096] = "";
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    return readlink(link, path, sizeof path - 1) > 0 && shadow_path(path, shadow, size);
}

/* Find or allocate the entry for a regular file. The caller holds the lock. */
static struct file *find_file(int fd) {
    struct stat status;
    if (fstat(fd, &status) != 0 || !S_ISREG(status.st_mode)) return NULL;
    struct file *unused = NULL;
    for (struct file *file = files; file < files + FILES_MAX; file++) {
        if (file->inode == status.st_ino && file->device == status.st_dev) return file;
        if (unused == NULL && file->count == 0 && file->truncated_to < 0) unused = file;
        if (unused == NULL && file->inode == 0) unused = file;
    }
    if (unused == NULL) {
        fputs("power_loss.c: too many files with writes that are not synced\n", stderr);
        abort();
    }
    *unused = (struct file){.device = status.st_dev, .inode = status.st_ino, .truncated_to = -1};
    return unused;
}

static void record_write(int fd, off_t from, off_t to) {
    char shadow[4096];
    if (to <= from || !shadow_path_of_fd(fd, shadow, sizeof shadow)) return;
    pthread_mutex_lock(&lock);
    struct file *file = find_file(fd);
    if (file != NULL) {
        struct range *last = file->count ? &file->ranges[file->count - 1] : NULL;
        if (last != NULL && ((from <= last->to && to >= last->from) || file->count == RANGES_MAX)) {
            if (from < last->from) last->from = from;
            if (to > last->to) last->to = to;
        } else {
            file->ranges[file->count++] = (struct range){from, to};
        }
    }
    pthread_mutex_unlock(&lock);
}

static void record_truncate(int fd, off_t size) {
    char shadow[4096];
    if (!shadow_path_of_fd(fd, shadow, sizeof shadow)) return;
    pthread_mutex_lock(&lock);
    struct file *file = find_file(fd);
    if (file != NULL && (file->truncated_to < 0 || size < file->truncated_to)) file->truncated_to = size;
    pthread_mutex_unlock(&lock);
}

static void copy(int from, int to, struct range range) {
    char block[1 << 16];
    for (off_t at = range.from; at < range.to;) {
        size_t size = range.to - at < (off_t)sizeof block ? (size_t)(range.to - at) : sizeof block;
        ssize_t got = pread(from, block, size, at);
        if (got <= 0) return; /* truncated after the write */
        REAL(pwrite)(to, block, got, at);
        at += got;
    }
}

static int sync_to_shadow(int fd) {
    char shadow[4096], link[64];
    struct stat status;
    if (!shadow_path_of_fd(fd, shadow, sizeof shadow)) return 0;
    pthread_mutex_lock(&lock);
    struct file *file = find_file(fd);
    /* Reopen the file, because `fd` may be write-only. */
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    int from = open(link, O_RDONLY | O_CLOEXEC), to = open(shadow, O_RDWR | O_CREAT | O_CLOEXEC, 0600);
    if (file != NULL && from >= 0 && to >= 0 && fstat(from, &status) == 0) {
        if (file->truncated_to >= 0) REAL(ftruncate)(to, file->truncated_to);
        REAL(ftruncate)(to, status.st_size);
        for (int i = 0; i < file->count; i++) copy(from, to, file->ranges[i]);
        file->count = 0;
        file->truncated_to = -1;
    }
    if (from >= 0) close(from);
    if (to >= 0) close(to);
    pthread_mutex_unlock(&lock);
    return 0;
}

int fsync(int fd) { return sync_to_shadow(fd); }
int fdatasync(int fd) { return sync_to_shadow(fd); }

ssize_t pwrite(int fd, const void *data, size_t size, off_t offset) {
    ssize_t written = REAL(pwrite)(fd, data, size, offset);
    record_write(fd, offset, offset + written);
    return written;
}

ssize_t pwrite64(int fd, const void *data, size_t size, off64_t offset) {
    ssize_t written = REAL(pwrite64)(fd, data, size, offset);
    record_write(fd, offset, offset + written);
    return written;
}

ssize_t write(int fd, const void *data, size_t size) {
    ssize_t written = REAL(write)(fd, data, size);
    off_t end = lseek(fd, 0, SEEK_CUR);
    if (end > 0 && written > 0) record_write(fd, end - written, end);
    return written;
}

int ftruncate(int fd, off_t size) {
    record_truncate(fd, size);
    return REAL(ftruncate)(fd, size);
}

int ftruncate64(int fd, off64_t size) {
    record_truncate(fd, size);
    return REAL(ftruncate64)(fd, size);
}

int rename(const char *old, const char *new) {
    char from[4096], to[4096];
    int result = REAL(rename)(old, new);
    if (result == 0 && shadow_path(old, from, sizeof from) && shadow_path(new, to, sizeof to)) {
        if (REAL(rename)(from, to) != 0) unlink(to); /* the file was never synced */
    }
    return result;
}

int unlink(const char *path) {
    char shadow[4096];
    int result = REAL(unlink)(path);
    if (result == 0 && shadow_path(path, shadow, sizeof shadow)) REAL(unlink)(shadow);
    return result;
}
