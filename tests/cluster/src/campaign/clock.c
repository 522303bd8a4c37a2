// Preloaded into a process, so that any build gets a wall clock of its own.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static int (*original)(clockid_t, struct timespec *);

__attribute__((constructor)) static void find_original(void) {
    original = dlsym(RTLD_NEXT, "clock_gettime");
}

// The offset in seconds is the target of a symbolic link, so it can change while the process runs.
static long offset(void) {
    char text[32] = {0};
    const char *link = getenv("CAMPAIGN_CLOCK");
    int before = errno;
    long seconds = link && readlink(link, text, sizeof text - 1) > 0 ? atol(text) : 0;
    errno = before;
    return seconds;
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    // An allocator may ask before the constructor has run.
    int result = original ? original(clock, time) : syscall(SYS_clock_gettime, clock, time);
    if (result == 0 && clock == CLOCK_REALTIME) time->tv_sec += offset();
    return result;
}
