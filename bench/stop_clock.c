/* Preloaded library for proxy_instructions.py. SIGWINCH stops or restarts the monotonic clocks of the process.
 * A stopped clock advances by one microsecond per call, so that timers do not expire under Valgrind. */
#define _GNU_SOURCE
#include <signal.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static volatile sig_atomic_t is_stopped;
static long long last_ns[CLOCK_BOOTTIME + 1];

static void toggle(int number) { is_stopped = !is_stopped; }

__attribute__((constructor)) static void install(void) { signal(SIGWINCH, toggle); }

int clock_gettime(clockid_t id, struct timespec *now) {
    if (id != CLOCK_MONOTONIC && id != CLOCK_MONOTONIC_COARSE && id != CLOCK_BOOTTIME)
        return syscall(SYS_clock_gettime, id, now);
    if (is_stopped && last_ns[id]) {
        last_ns[id] += 1000;
        *now = (struct timespec){last_ns[id] / 1000000000, last_ns[id] % 1000000000};
    } else {
        syscall(SYS_clock_gettime, id, now);
        last_ns[id] = now->tv_sec * 1000000000LL + now->tv_nsec;
    }
    return 0;
}
