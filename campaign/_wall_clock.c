/* Offsets one process's wall clock by whole hours without changing the system clock. Preloaded by _clocks.py.

   libfaketime 0.9.10 is unsuitable: Python's time.sleep() fails with EINVAL, Java's Object.wait() returns too early,
   and killed processes leave files in /dev/shm.

   Java, Redis, PostgreSQL and most Python builds time their waits with the monotonic clock. Python built for an old
   glibc, as in conda, passes wall-clock deadlines to sem_timedwait(), so those are converted back. */

#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <limits.h>
#include <semaphore.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

static const signed char none;
static const volatile signed char *hours = &none; /* a single byte, so reads are atomic */
static int (*real_clock_gettime)(clockid_t, struct timespec *);

/* Map the offset file, which is named after the initial working directory. Forked children inherit the mapping. */
__attribute__((constructor)) static void find_hours(void) {
    char folder[PATH_MAX], path[2 * PATH_MAX];
    const char *clocks = getenv("CAMPAIGN_CLOCKS");
    if (clocks == NULL || getcwd(folder, sizeof folder) == NULL)
        return;
    snprintf(path, sizeof path, "%s%s", clocks, strrchr(folder, '/'));
    int file = open(path, O_RDONLY | O_CLOEXEC);
    if (file < 0)
        return;
    void *page = mmap(NULL, 1, PROT_READ, MAP_SHARED, file, 0);
    if (page != MAP_FAILED)
        hours = page;
    close(file);
}

int clock_gettime(clockid_t clock, struct timespec *now) {
    if (real_clock_gettime == NULL)
        real_clock_gettime = (int (*)(clockid_t, struct timespec *))dlsym(RTLD_NEXT, "clock_gettime");
    int status = real_clock_gettime(clock, now);
    if (status == 0 && (clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE))
        now->tv_sec += 3600 * *hours;
    return status;
}

int sem_timedwait(sem_t *restrict semaphore, const struct timespec *restrict deadline) {
    struct timespec real = {deadline->tv_sec - 3600 * *hours, deadline->tv_nsec};
    return sem_clockwait(semaphore, CLOCK_REALTIME, &real);
}

int gettimeofday(struct timeval *restrict now, void *restrict zone) {
    struct timespec precise;
    (void)zone; /* obsolete */
    clock_gettime(CLOCK_REALTIME, &precise);
    now->tv_sec = precise.tv_sec;
    now->tv_usec = precise.tv_nsec / 1000;
    return 0;
}

time_t time(time_t *copy) {
    struct timespec now;
    clock_gettime(CLOCK_REALTIME_COARSE, &now);
    if (copy != NULL)
        *copy = now.tv_sec;
    return now.tv_sec;
}
