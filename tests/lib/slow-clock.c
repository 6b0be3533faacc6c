// With LD_PRELOAD, divides the monotonic clock of a program by SLOWDOWN. See the script slow-clock.
//
// Relative timeouts need no change: they end early, and their caller reads the clock and waits again.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <linux/futex.h>
#include <stdarg.h>
#include <sys/syscall.h>
#include <time.h>

#define SECOND 1000000000LL

static int (*real_clock_gettime)(clockid_t, struct timespec *);
static long (*real_syscall)(long, ...);

__attribute__((constructor)) static void find_real_functions(void) {
    real_clock_gettime = dlsym(RTLD_NEXT, "clock_gettime");
    real_syscall = dlsym(RTLD_NEXT, "syscall");
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    int result = real_clock_gettime(clock, time);
    if (result == 0 && clock == CLOCK_MONOTONIC) {
        long long slow = (time->tv_sec * SECOND + time->tv_nsec) / SLOWDOWN;
        time->tv_sec = slow / SECOND;
        time->tv_nsec = slow % SECOND;
    }
    return result;
}

// Rust's locks give the kernel an absolute deadline, which would always be in the past.
long syscall(long number, ...) {
    long arguments[6];
    va_list list;
    va_start(list, number);
    for (int n = 0; n < 6; n++) arguments[n] = va_arg(list, long);
    va_end(list);

    struct timespec real;
    int is_absolute_wait = number == SYS_futex && ((int)arguments[1] & ~FUTEX_PRIVATE_FLAG) == FUTEX_WAIT_BITSET;
    if (is_absolute_wait && arguments[3]) {
        const struct timespec *slow = (const struct timespec *)arguments[3];
        real.tv_sec = slow->tv_sec * SLOWDOWN + slow->tv_nsec * SLOWDOWN / SECOND;
        real.tv_nsec = slow->tv_nsec * SLOWDOWN % SECOND;
        arguments[3] = (long)&real;
    }
    return real_syscall(number, arguments[0], arguments[1], arguments[2], arguments[3], arguments[4], arguments[5]);
}
