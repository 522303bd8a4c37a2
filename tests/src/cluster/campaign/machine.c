// Preloaded into each node of the campaign, so that any build gets a disk and an address of its own.
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <errno.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

enum { POLL_MICROS = 20000, SLOW_MICROS = 200000 };

// The disk hangs, or is slow, while the file that the variable names exists.
static void wait_for_disk(void) {
    int before = errno;
    while (access(getenv("CAMPAIGN_HUNG"), F_OK) == 0) usleep(POLL_MICROS);
    if (access(getenv("CAMPAIGN_SLOW"), F_OK) == 0) usleep(SLOW_MICROS);
    errno = before;
}

int fsync(int file) {
    wait_for_disk();
    return syscall(SYS_fsync, file);
}

int fdatasync(int file) {
    wait_for_disk();
    return syscall(SYS_fdatasync, file);
}

// The log's direct writes are durable without a sync.
ssize_t pwrite64(int file, const void *bytes, size_t count, off64_t offset) {
    wait_for_disk();
    return syscall(SYS_pwrite64, file, bytes, count, offset);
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
