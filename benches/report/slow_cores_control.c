/* The control for slow_cores.c. It prints the speedup of 32 emulated cores over one real core. An eighth of its work is
 * under one lock, so the ideal is 8. */
#include <err.h>
#include <pthread.h>
#include <signal.h>
#include <stdint.h>
#include <stdio.h>
#include <time.h>
#include <unistd.h>

enum { THREADS = 32, TURNS = 64, PIECES_PER_TURN = 8, STEPS_PER_PIECE = 15000 };

static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
static __thread volatile uint64_t result;

static void compute(int pieces) {
    uint64_t value = result;
    for (int step = 0; step < pieces * STEPS_PER_PIECE; step++) value = value * value + 1;
    result = value;
}

static void *work(void *unused) {
    for (int turn = 0; turn < TURNS; turn++) {
        compute(PIECES_PER_TURN - 1);
        pthread_mutex_lock(&lock);
        compute(1);
        pthread_mutex_unlock(&lock);
    }
    return NULL;
}

static double seconds(clockid_t clock) {
    struct timespec time;
    clock_gettime(clock, &time);
    return time.tv_sec + time.tv_nsec / 1e9;
}

int main(void) {
    double began = seconds(CLOCK_THREAD_CPUTIME_ID);
    for (int index = 0; index < THREADS; index++) work(NULL);
    double on_one_core = seconds(CLOCK_THREAD_CPUTIME_ID) - began;

    kill(getpid(), SIGURG);
    began = seconds(CLOCK_MONOTONIC);
    pthread_t threads[THREADS];
    for (int index = 0; index < THREADS; index++) {
        if (pthread_create(&threads[index], NULL, work, NULL)) errx(1, "cannot start a thread");
    }
    for (int index = 0; index < THREADS; index++) pthread_join(threads[index], NULL);
    printf("%f\n", on_one_core / (seconds(CLOCK_MONOTONIC) - began));
}
