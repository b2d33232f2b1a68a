/* Preloaded into a node. Delays the reads, writes and syncs of the files below $SLOW_DIR.
 *
 * The file $SLOW_DELAYS holds two 32-bit numbers, which may change at any time: the milliseconds for
 * a read or write, and those for a sync. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>

enum kind { TRANSFER, SYNC };
enum { STEP_MS = 10 };

static volatile uint32_t *delays;
static const char *dir;

__attribute__((constructor)) static void start(void) {
    int file = open(getenv("SLOW_DELAYS"), O_RDONLY | O_CLOEXEC);
    dir = getenv("SLOW_DIR");
    delays = mmap(NULL, 2 * sizeof *delays, PROT_READ, MAP_SHARED, file, 0);
    if (delays == MAP_FAILED) abort();
    close(file);
}

static void delay(enum kind kind, int fd) {
    if (!delays || !delays[kind]) return;
    char link[32], path[1024] = {0};
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    if (readlink(link, path, sizeof path - 1) < 0 || strncmp(path, dir, strlen(dir))) return;
    for (uint32_t waited = 0; waited < delays[kind]; waited += STEP_MS) usleep(STEP_MS * 1000);
}

#define DELAYED(kind, type, name, parameters, arguments) \
    type name parameters { \
        static type (*next) parameters; \
        if (!next) next = dlsym(RTLD_NEXT, #name); \
        delay(kind, fd); \
        return next arguments; \
    }

DELAYED(TRANSFER, ssize_t, read, (int fd, void *data, size_t n), (fd, data, n))
DELAYED(TRANSFER, ssize_t, write, (int fd, const void *data, size_t n), (fd, data, n))
DELAYED(TRANSFER, ssize_t, pread, (int fd, void *data, size_t n, off_t at), (fd, data, n, at))
DELAYED(TRANSFER, ssize_t, pread64, (int fd, void *data, size_t n, off64_t at), (fd, data, n, at))
DELAYED(TRANSFER, ssize_t, pwrite, (int fd, const void *data, size_t n, off_t at), (fd, data, n, at))
DELAYED(TRANSFER, ssize_t, pwrite64, (int fd, const void *data, size_t n, off64_t at), (fd, data, n, at))
DELAYED(SYNC, int, fsync, (int fd), (fd))
DELAYED(SYNC, int, fdatasync, (int fd), (fd))
