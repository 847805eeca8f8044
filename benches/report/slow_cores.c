/* A library for LD_PRELOAD that gives a process many slow cores on a machine with few.
 *
 * The process sees $EMULATED_CORES cores, and runs at full speed until kill(2) sends it SIGURG. From then on, each thread
 * sleeps $SLOWDOWN - 1 times as long as it computes, also under a lock. The monotonic clock and the timeouts of Rust slow
 * down alike. So the process's rate times $SLOWDOWN is its rate with a core for each thread. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <err.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <linux/futex.h>
#include <linux/perf_event.h>
#include <pthread.h>
#include <sched.h>
#include <signal.h>
#include <stdarg.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/epoll.h>
#include <sys/ioctl.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

enum { TICK_NS = 250000, SECOND_NS = 1000000000, DESCRIPTORS_MAX = 16384, TIMEOUT_SECONDS_MAX = 86400 };

/* The function of libc that this library replaces. */
#define REAL(name)                                   \
    ({                                               \
        static typeof(name) *found;                  \
        if (!found) found = dlsym(RTLD_NEXT, #name); \
        found;                                       \
    })

static int cores;
static int slowdown;
/* Zero while the process runs at full speed. */
static _Atomic int64_t slow_since_ns;
static _Atomic bool is_timer[DESCRIPTORS_MAX];
static __thread int64_t cpu_at_last_tick_ns;
/* Negative after a sleep that lasted too long, which shortens the next one. */
static __thread int64_t owed_sleep_ns;

static int64_t to_ns(const struct timespec *time) { return time->tv_sec * SECOND_NS + time->tv_nsec; }

static struct timespec from_ns(int64_t ns) { return (struct timespec){ns / SECOND_NS, ns % SECOND_NS}; }

static int64_t real_ns(clockid_t clock) {
    struct timespec time;
    REAL(clock_gettime)(clock, &time);
    return to_ns(&time);
}

static void sleep_for_work(void) {
    int64_t worked_ns = cpu_at_last_tick_ns ? real_ns(CLOCK_THREAD_CPUTIME_ID) - cpu_at_last_tick_ns : TICK_NS;
    owed_sleep_ns += worked_ns * (slowdown - 1);
    if (owed_sleep_ns > 0) {
        int64_t began_ns = real_ns(CLOCK_MONOTONIC);
        struct timespec end = from_ns(began_ns + owed_sleep_ns);
        while (clock_nanosleep(CLOCK_MONOTONIC, TIMER_ABSTIME, &end, NULL) == EINTR) {}
        owed_sleep_ns -= real_ns(CLOCK_MONOTONIC) - began_ns;
    }
    cpu_at_last_tick_ns = real_ns(CLOCK_THREAD_CPUTIME_ID);
}

static void on_signal(int number, siginfo_t *info, void *context) {
    int saved_errno = errno;
    if (info->si_code == SI_USER) {
        slow_since_ns = real_ns(CLOCK_MONOTONIC);
        for (int descriptor = 0; descriptor < DESCRIPTORS_MAX; descriptor++) {
            if (is_timer[descriptor]) ioctl(descriptor, PERF_EVENT_IOC_ENABLE, 0);
        }
    } else {
        sleep_for_work();
    }
    errno = saved_errno;
}

/* While the process is slow, the timer signals this thread after each tick of its CPU time. POSIX timers are too coarse. */
static int open_timer(void) {
    struct perf_event_attr event = {
        .size = sizeof event,
        .type = PERF_TYPE_SOFTWARE,
        .config = PERF_COUNT_SW_TASK_CLOCK,
        .sample_period = TICK_NS,
        .disabled = true,
    };
    int timer = REAL(syscall)(SYS_perf_event_open, &event, 0, -1, -1, PERF_FLAG_FD_CLOEXEC);
    if (timer < 0) err(1, "slow cores: perf_event_open");
    if (timer >= DESCRIPTORS_MAX) errx(1, "slow cores: over %d open files", DESCRIPTORS_MAX);

    struct f_owner_ex owner = {F_OWNER_TID, gettid()};
    if (fcntl(timer, F_SETOWN_EX, &owner) || fcntl(timer, F_SETSIG, SIGURG) || fcntl(timer, F_SETFL, O_ASYNC)) {
        err(1, "slow cores: fcntl");
    }
    is_timer[timer] = true;
    if (slow_since_ns) ioctl(timer, PERF_EVENT_IOC_ENABLE, 0);
    return timer;
}

static int setting(const char *name) {
    const char *text = getenv(name);
    if (!text || atoi(text) < 1) errx(1, "slow cores: %s must be a number above 0", name);
    return atoi(text);
}

__attribute__((constructor)) static void install(void) {
    cores = setting("EMULATED_CORES");
    slowdown = setting("SLOWDOWN");
    /* A signal handler must not be the first caller, which runs dlsym. */
    real_ns(CLOCK_MONOTONIC);
    sigaction(SIGURG, &(struct sigaction){.sa_sigaction = on_signal, .sa_flags = SA_SIGINFO | SA_RESTART}, NULL);
    open_timer();
}

struct thread_start {
    void *(*work)(void *);
    void *argument;
};

static void *run_with_timer(void *argument) {
    struct thread_start *start = argument;
    int timer = open_timer();
    void *result = start->work(start->argument);
    is_timer[timer] = false;
    close(timer);
    free(start);
    return result;
}

int pthread_create(pthread_t *thread, const pthread_attr_t *attributes, void *(*work)(void *), void *argument) {
    struct thread_start *start = malloc(sizeof *start);
    if (!start) return EAGAIN;
    *start = (struct thread_start){work, argument};
    return REAL(pthread_create)(thread, attributes, run_with_timer, start);
}

int sched_getaffinity(pid_t pid, size_t size, cpu_set_t *set) {
    CPU_ZERO_S(size, set);
    for (int core = 0; core < cores; core++) CPU_SET_S(core, size, set);
    return 0;
}

/* A thread with its own core has no other thread to yield to. */
int sched_yield(void) { return slow_since_ns ? 0 : REAL(sched_yield)(); }

int clock_gettime(clockid_t clock, struct timespec *time) {
    int result = REAL(clock_gettime)(clock, time);
    if (clock == CLOCK_MONOTONIC && slow_since_ns && to_ns(time) > slow_since_ns) {
        *time = from_ns(slow_since_ns + (to_ns(time) - slow_since_ns) / slowdown);
    }
    return result;
}

int epoll_wait(int descriptor, struct epoll_event *events, int count, int timeout_ms) {
    if (slow_since_ns && timeout_ms > 0 && timeout_ms < INT_MAX / slowdown) timeout_ms *= slowdown;
    return REAL(epoll_wait)(descriptor, events, count, timeout_ms);
}

/* Rust calls futex(2) through this function. FUTEX_WAIT takes a duration, and FUTEX_WAIT_BITSET a deadline. */
long syscall(long number, ...) {
    long words[6];
    va_list list;
    va_start(list, number);
    for (int index = 0; index < 6; index++) words[index] = va_arg(list, long);
    va_end(list);

    int operation = words[1] & FUTEX_CMD_MASK;
    bool is_wait = number == SYS_futex && (operation == FUTEX_WAIT || operation == FUTEX_WAIT_BITSET);
    const struct timespec *timeout = (void *)words[3];
    struct timespec stretched;
    if (is_wait && timeout && slow_since_ns) {
        int64_t origin_ns = operation == FUTEX_WAIT ? 0 : slow_since_ns;
        if (timeout->tv_sec < origin_ns / SECOND_NS + TIMEOUT_SECONDS_MAX && to_ns(timeout) > origin_ns) {
            stretched = from_ns(origin_ns + (to_ns(timeout) - origin_ns) * slowdown);
            words[3] = (long)&stretched;
        }
    }
    return REAL(syscall)(number, words[0], words[1], words[2], words[3], words[4], words[5]);
}
