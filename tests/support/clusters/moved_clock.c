/* Lets time pass for all processes that load this library. moved_clock.py builds it, and writes the file of jumps.
 *
 * The wall clock and the monotonic clock jump together, but the monotonic clock never falls behind the real one.
 * A file's times include only the jumps before it was written.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <pthread.h>
#include <semaphore.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <time.h>
#include <unistd.h>

#define NANOSECONDS 1000000000LL
#define WALL_SECONDS_MIN 1000000000 /* no machine has been up for 31 years */
#define REAL(name) ({ static __typeof__(&name) found; found ? found : (found = dlsym(RTLD_NEXT, #name)); })

struct table {
    int64_t count;
    struct { int64_t real_ns, total_seconds; } jumps[];
};
static const struct table no_jumps;
static const volatile struct table *table = &no_jumps;

__attribute__((constructor)) static void map_table(void) {
    int file = open(JUMPS_PATH, O_RDONLY);
    table = mmap(NULL, lseek(file, 0, SEEK_END), PROT_READ, MAP_SHARED, file, 0);
    if (table == MAP_FAILED) abort();
    close(file);
}

static int64_t ahead_seconds(void) {
    int64_t count = table->count;
    return count ? table->jumps[count - 1].total_seconds : 0;
}

static int64_t monotonic_ahead_seconds(void) {
    int64_t seconds = ahead_seconds();
    return seconds > 0 ? seconds : 0;
}

/* Returns the sum of the jumps before a time, which is either real or moved. */
static int64_t ahead_seconds_at(struct timespec at, int is_moved) {
    for (int64_t index = table->count - 1; index >= 0; index--) {
        int64_t total = table->jumps[index].total_seconds;
        int64_t real_seconds = is_moved ? at.tv_sec - total : at.tv_sec;
        if (real_seconds * NANOSECONDS + at.tv_nsec >= table->jumps[index].real_ns) return total;
    }
    return 0;
}

/* Clocks */

int clock_gettime(clockid_t clock, struct timespec *now) {
    int result = REAL(clock_gettime)(clock, now);
    if (clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE) now->tv_sec += ahead_seconds();
    if (clock == CLOCK_MONOTONIC) now->tv_sec += monotonic_ahead_seconds();
    return result;
}

time_t time(time_t *copy) {
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    if (copy) *copy = now.tv_sec;
    return now.tv_sec;
}

int gettimeofday(struct timeval *now, void *zone) {
    int result = REAL(gettimeofday)(now, zone);
    now->tv_sec += ahead_seconds();
    return result;
}

/* Waits with a deadline */

static struct timespec real_deadline(const struct timespec *moved) {
    int64_t seconds = moved->tv_sec - (moved->tv_sec > WALL_SECONDS_MIN ? ahead_seconds() : monotonic_ahead_seconds());
    return (struct timespec){seconds > 0 ? seconds : 0, moved->tv_nsec};
}

int clock_nanosleep(clockid_t clock, int flags, const struct timespec *until, struct timespec *left) {
    struct timespec real = flags & TIMER_ABSTIME ? real_deadline(until) : *until;
    return REAL(clock_nanosleep)(clock, flags, &real, left);
}

int sem_clockwait(sem_t *semaphore, clockid_t clock, const struct timespec *until) {
    struct timespec real = real_deadline(until);
    return REAL(sem_clockwait)(semaphore, clock, &real);
}

int sem_timedwait(sem_t *semaphore, const struct timespec *until) {
    return sem_clockwait(semaphore, CLOCK_REALTIME, until);
}

int pthread_cond_timedwait(pthread_cond_t *condition, pthread_mutex_t *mutex, const struct timespec *until) {
    struct timespec real = real_deadline(until);
    clockid_t clock = real.tv_sec > WALL_SECONDS_MIN ? CLOCK_REALTIME : CLOCK_MONOTONIC;
    return pthread_cond_clockwait(condition, mutex, clock, &real);
}

/* File times */

static int move_times(int result, struct stat64 *status) {
    if (result != 0) return result;
    status->st_atim.tv_sec += ahead_seconds_at(status->st_atim, 0);
    status->st_mtim.tv_sec += ahead_seconds_at(status->st_mtim, 0);
    status->st_ctim.tv_sec += ahead_seconds_at(status->st_ctim, 0);
    return 0;
}

int stat64(const char *path, struct stat64 *status) { return move_times(REAL(stat64)(path, status), status); }

int lstat64(const char *path, struct stat64 *status) { return move_times(REAL(lstat64)(path, status), status); }

int fstat64(int file, struct stat64 *status) { return move_times(REAL(fstat64)(file, status), status); }

int fstatat64(int directory, const char *path, struct stat64 *status, int flags) {
    return move_times(REAL(fstatat64)(directory, path, status, flags), status);
}

static const struct timespec *real_times(const struct timespec *moved, struct timespec real[2]) {
    if (!moved) return NULL;
    for (int index = 0; index < 2; index++) {
        real[index] = moved[index];
        real[index].tv_sec -= ahead_seconds_at(moved[index], 1);
    }
    return real;
}

int utimensat(int directory, const char *path, const struct timespec times[2], int flags) {
    struct timespec real[2];
    return REAL(utimensat)(directory, path, real_times(times, real), flags);
}

int futimens(int file, const struct timespec times[2]) {
    struct timespec real[2];
    return REAL(futimens)(file, real_times(times, real));
}
