/* Preloaded into a node. Delays the reads, writes and syncs of the files below $SLOW_DIR.
 *
 * The file $SLOW_DELAYS holds three 32-bit numbers, which may change at any time: the milliseconds for
 * a read, for a write and for a sync. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/uio.h>
#include <unistd.h>

enum kind { READ, WRITE, SYNC };
enum { STEP_MS = 10 };

static volatile uint32_t *delays;
static const char *dir;

__attribute__((constructor)) static void start(void) {
    int file = open(getenv("SLOW_DELAYS"), O_RDONLY | O_CLOEXEC);
    dir = getenv("SLOW_DIR");
    delays = mmap(NULL, 3 * sizeof *delays, PROT_READ, MAP_SHARED, file, 0);
    if (delays == MAP_FAILED) abort();
    close(file);
}

static void delay(enum kind kind, int fd) {
    if (!delays || !delays[kind]) return;
    char link[32], path[1024] = {0};
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    if (readlink(link, path, sizeof path - 1) < 0 || strncmp(path, dir, strlen(dir))) return;
    /* A fault of reads alone spares the probe, whose file has no name. */
    if (!delays[WRITE] && strstr(path, "(deleted)")) return;
    for (uint32_t waited = 0; waited < delays[kind]; waited += STEP_MS) usleep(STEP_MS * 1000);
}

#define DELAYED(kind, type, name, parameters, arguments) \
    type name parameters { \
        static type (*next) parameters; \
        if (!next) next = dlsym(RTLD_NEXT, #name); \
        delay(kind, fd); \
        return next arguments; \
    }

DELAYED(READ, ssize_t, read, (int fd, void *data, size_t n), (fd, data, n))
DELAYED(WRITE, ssize_t, write, (int fd, const void *data, size_t n), (fd, data, n))
DELAYED(READ, ssize_t, pread, (int fd, void *data, size_t n, off_t at), (fd, data, n, at))
DELAYED(READ, ssize_t, pread64, (int fd, void *data, size_t n, off64_t at), (fd, data, n, at))
DELAYED(WRITE, ssize_t, pwrite, (int fd, const void *data, size_t n, off_t at), (fd, data, n, at))
DELAYED(WRITE, ssize_t, pwrite64, (int fd, const void *data, size_t n, off64_t at), (fd, data, n, at))
DELAYED(SYNC, int, fsync, (int fd), (fd))
DELAYED(SYNC, int, fdatasync, (int fd), (fd))

/* The node uses this only for reads that must not block. While reads hang, nothing is cached. */
ssize_t preadv2(int fd, const struct iovec *parts, int count, off_t at, int flags) {
    static ssize_t (*next)(int, const struct iovec *, int, off_t, int);
    if (!next) next = dlsym(RTLD_NEXT, "preadv2");
    if (!delays || delays[READ] != UINT32_MAX) return next(fd, parts, count, at, flags);
    errno = EAGAIN;
    return -1;
}
