/* Preloaded by clocks.py. Shifts the wall clock of a process that was started with `--config FILE` by the seconds in
 * FILE.clock. Other processes, the monotonic clock and the times of files stay as they are. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <limits.h>
#include <stdio.h>
#include <string.h>
#include <time.h>

static char setting[PATH_MAX];

/* glibc passes the program's arguments to constructors. */
__attribute__((constructor)) static void find_setting(int count, char **arguments) {
    for (int at = 1; at + 1 < count; at++) {
        if (strcmp(arguments[at], "--config") == 0) {
            snprintf(setting, sizeof setting, "%s.clock", arguments[at + 1]);
        }
    }
}

static long shift_s(void) {
    int saved_errno = errno;
    long seconds = 0;
    FILE *file = fopen(setting, "re");
    if (file) {
        if (fscanf(file, "%ld", &seconds) != 1) {
            seconds = 0;
        }
        fclose(file);
    }
    errno = saved_errno;
    return seconds;
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    static int (*original)(clockid_t, struct timespec *);
    if (!original) {
        original = dlsym(RTLD_NEXT, "clock_gettime");
    }
    int result = original(clock, time);
    if (result == 0 && clock == CLOCK_REALTIME && setting[0]) {
        time->tv_sec += shift_s();
    }
    return result;
}
