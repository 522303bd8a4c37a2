// Preloaded into each node of the campaign, so that any build gets a disk and an address of its own.
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <errno.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

enum { POLL_MICROS = 20000 };
// The kinds of calls, and the effects beside a delay in milliseconds. `files.rs` has the same numbers.
enum { READ = 1, BUFFERED_WRITE = 2, DURABLE_WRITE = 4 };
enum { NONE = 0, FAILS = -1, HANGS = -2 };

// The fault is the target of a symbolic link, "KINDS EFFECT FOLDER", so a look at it needs no descriptor.
static int effect_on(int file, int kind) {
    char fault[PATH_MAX], path[PATH_MAX], name[32];
    int kinds, effect, folder;
    ssize_t end = readlink(getenv("CAMPAIGN_FAULT"), fault, sizeof fault - 1);
    if (end < 0) return NONE;
    fault[end] = 0;
    if (sscanf(fault, "%d %d %n", &kinds, &effect, &folder) != 2 || !(kinds & kind)) return NONE;
    snprintf(name, sizeof name, "/proc/self/fd/%d", file);
    ssize_t length = readlink(name, path, sizeof path - 1);
    if (length < 0) return NONE;
    path[length++] = '/';
    return length >= end - folder && memcmp(path, fault + folder, end - folder) == 0 ? effect : NONE;
}

// A call that meets the fault leaves a mark, and then waits or fails.
static int fails(int file, int kind) {
    int before = errno, effect = effect_on(file, kind);
    if (effect != NONE) mkdir(getenv("CAMPAIGN_MARK"), 0700);
    for (; effect == HANGS; effect = effect_on(file, kind)) usleep(POLL_MICROS);
    if (effect > 0 && kind != BUFFERED_WRITE) usleep(1000 * effect);
    errno = effect == FAILS ? EIO : before;
    return effect == FAILS;
}

int fsync(int file) {
    return fails(file, DURABLE_WRITE) ? -1 : syscall(SYS_fsync, file);
}

int fdatasync(int file) {
    return fails(file, DURABLE_WRITE) ? -1 : syscall(SYS_fdatasync, file);
}

// The log's direct writes are durable without a sync.
ssize_t pwrite64(int file, const void *bytes, size_t count, off64_t offset) {
    return fails(file, DURABLE_WRITE) ? -1 : syscall(SYS_pwrite64, file, bytes, count, offset);
}

ssize_t write(int file, const void *bytes, size_t count) {
    return fails(file, BUFFERED_WRITE) ? -1 : syscall(SYS_write, file, bytes, count);
}

ssize_t pread64(int file, void *bytes, size_t count, off64_t offset) {
    return fails(file, READ) ? -1 : syscall(SYS_pread64, file, bytes, count, offset);
}

ssize_t read(int file, void *bytes, size_t count) {
    return fails(file, READ) ? -1 : syscall(SYS_read, file, bytes, count);
}

// The proxies know the dialler of a TLS connection by its source address.
int connect(int socket, const struct sockaddr *target, socklen_t length) {
    if (target->sa_family == AF_INET) {
        struct sockaddr_in source = {.sin_family = AF_INET, .sin_addr = {inet_addr(getenv("CAMPAIGN_HOST"))}};
        // EINVAL: the socket is bound already.
        if (bind(socket, (struct sockaddr *)&source, sizeof source) != 0 && errno != EINVAL) return -1;
    }
    return syscall(SYS_connect, socket, target, length);
}
