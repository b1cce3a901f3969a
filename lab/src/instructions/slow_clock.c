/*
 * Preloaded into a daemon under Callgrind, so that its time passes about as much more slowly as its code runs.
 *
 * The daemon sizes its transactions by time. With the real clock, it would commit a few events at a time, and its
 * instructions per event would depend on the load of the machine.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <limits.h>
#include <linux/futex.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <sys/epoll.h>
#include <sys/syscall.h>
#include <time.h>

#define SLOWDOWN 30
#define SECOND INT64_C(1000000000)

static long (*real_syscall)(long, ...);

/* The real times at the start, in nanoseconds, indexed by CLOCK_REALTIME and CLOCK_MONOTONIC. */
static int64_t start[2];

static int64_t to_nanoseconds(const struct timespec *time) {
    return time->tv_sec * SECOND + time->tv_nsec;
}

static struct timespec to_timespec(int64_t nanoseconds) {
    return (struct timespec){.tv_sec = nanoseconds / SECOND, .tv_nsec = nanoseconds % SECOND};
}

__attribute__((constructor)) static void initialize(void) {
    real_syscall = dlsym(RTLD_NEXT, "syscall");
    for (clockid_t clock = CLOCK_REALTIME; clock <= CLOCK_MONOTONIC; clock++) {
        struct timespec now;
        real_syscall(SYS_clock_gettime, clock, &now);
        start[clock] = to_nanoseconds(&now);
    }
}

int clock_gettime(clockid_t clock, struct timespec *now) {
    int result = real_syscall(SYS_clock_gettime, clock, now);
    if (clock == CLOCK_REALTIME || clock == CLOCK_MONOTONIC) {
        *now = to_timespec(start[clock] + (to_nanoseconds(now) - start[clock]) / SLOWDOWN);
    }
    return result;
}

/* Tokio waits for its timers here. */
int epoll_wait(int epoll, struct epoll_event *events, int count, int milliseconds) {
    if (milliseconds > 0 && milliseconds < INT_MAX / SLOWDOWN) {
        milliseconds *= SLOWDOWN;
    }
    return epoll_pwait(epoll, events, count, milliseconds, NULL);
}

/* Rust's threads wait on a futex, until a time that they have computed from the slow monotonic clock. */
long syscall(long number, ...) {
    long arguments[6];
    va_list list;
    va_start(list, number);
    for (int index = 0; index < 6; index++) {
        arguments[index] = va_arg(list, long);
    }
    va_end(list);
    struct timespec deadline;
    if (number == SYS_futex && ((int)arguments[1] & FUTEX_CMD_MASK) == FUTEX_WAIT_BITSET && arguments[3] != 0) {
        int64_t since_start = to_nanoseconds((const struct timespec *)arguments[3]) - start[CLOCK_MONOTONIC];
        deadline = to_timespec(start[CLOCK_MONOTONIC] + since_start * SLOWDOWN);
        arguments[3] = (long)&deadline;
    }
    return real_syscall(number, arguments[0], arguments[1], arguments[2], arguments[3], arguments[4], arguments[5]);
}
