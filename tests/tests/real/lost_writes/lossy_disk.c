/* Preloaded into a node. If the file $LOSE_WRITE exists, it names a file of a copy and a text. The
 * next write of that text to such a file is dropped, and $LOSE_WRITE is removed.
 *
 * Writes, syncs and truncations of the files of copies are also appended to the file $DISK_TRACE. */
#define _GNU_SOURCE
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

/* Traces an operation. Returns the file's name, or NULL if it does not belong to a copy. */
static const char *trace(const char *operation, int fd, long offset, char path[static 1024]) {
    char link[32], line[1100];
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    ssize_t length = readlink(link, path, 1023);
    path[length < 0 ? 0 : length] = 0;
    const char *name = strstr(path, "copy.sqlite");
    int file = name ? open(getenv("DISK_TRACE"), O_WRONLY | O_APPEND | O_CREAT | O_CLOEXEC, 0600) : -1;
    if (file >= 0) {
        if (write(file, line, snprintf(line, sizeof line, "%s %ld %s\n", operation, offset, path)) < 0) abort();
        close(file);
    }
    return name;
}

ssize_t pwrite64(int fd, const void *data, size_t bytes, off64_t offset) {
    char path[1024], target[64], text[64];
    const char *name = trace("write", fd, offset, path);
    FILE *order = name ? fopen(getenv("LOSE_WRITE"), "re") : NULL;
    if (order) {
        int is_match = fscanf(order, "%63s %63s", target, text) == 2 && !strcmp(name, target)
            && memmem(data, bytes, text, strlen(text));
        fclose(order);
        if (is_match && unlink(getenv("LOSE_WRITE")) == 0) return bytes;
    }
    return syscall(SYS_pwrite64, fd, data, bytes, offset);
}

ssize_t pwrite(int fd, const void *data, size_t bytes, off_t offset) {
    return pwrite64(fd, data, bytes, offset);
}

static int traced(const char *operation, long call, int fd, long offset) {
    char path[1024];
    int result = syscall(call, fd, offset);
    if (result == 0) trace(operation, fd, offset, path);
    return result;
}

int fsync(int fd) { return traced("sync", SYS_fsync, fd, 0); }
int fdatasync(int fd) { return traced("sync", SYS_fdatasync, fd, 0); }
int ftruncate(int fd, off_t bytes) { return traced("truncate", SYS_ftruncate, fd, bytes); }
int ftruncate64(int fd, off64_t bytes) { return traced("truncate", SYS_ftruncate, fd, bytes); }
