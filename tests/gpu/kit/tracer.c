// Records the kernels and copies of any CUDA program, including those in graphs. `tracing.py` builds and reads it.
//
// The driver loads it through CUDA_INJECTION64_PATH. It writes to $IZAR_TRACE_FILE.PID. If IZAR_TRACE_SWITCH is set,
// it leaves CUPTI alone until that file exists, so timings before that are not disturbed.
//
// Each line has these fields, separated by tabs: start and end in Unix nanoseconds, the id of the launch, the id of
// its graph or 0, blocks, threads of a block, registers of a thread, shared bytes of a block, and the name.
#define _GNU_SOURCE
#include <cupti_activity.h>
#include <inttypes.h>
#include <limits.h>
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

// CUPTI hands a buffer back only when all its records are complete, so a small one loses little at a kill.
enum { BUFFER_BYTES = 1 << 20, POLL_INTERVAL_US = 100000, EXIT_TIMEOUT_S = 10 };

static FILE *trace;
static pid_t traced_pid;
static int64_t clock_offset_ns;

static void write_record(uint64_t start, uint64_t end, uint32_t launch, uint32_t graph, int blocks, int threads,
                         int registers, int shared_bytes, const char *name) {
    if (start == 0 || end < start) return;
    fprintf(trace, "%" PRIu64 "\t%" PRIu64 "\t%u\t%u\t%d\t%d\t%d\t%d\t%.200s\n", start + clock_offset_ns,
            end + clock_offset_ns, launch, graph, blocks, threads, registers, shared_bytes, name ? name : "?");
}

static void CUPTIAPI allocate_buffer(uint8_t **buffer, size_t *size, size_t *max_records) {
    *buffer = malloc(BUFFER_BYTES);
    *size = *buffer ? BUFFER_BYTES : 0;
    *max_records = 0;
}

static void CUPTIAPI write_buffer(CUcontext context, uint32_t stream, uint8_t *buffer, size_t size, size_t filled) {
    CUpti_Activity *record = NULL;
    while (cuptiActivityGetNextRecord(buffer, filled, &record) == CUPTI_SUCCESS) {
        if (record->kind == CUPTI_ACTIVITY_KIND_CONCURRENT_KERNEL) {
            // Later versions of these records only add fields at the end.
            const CUpti_ActivityKernel9 *kernel = (const void *)record;
            write_record(kernel->start, kernel->end, kernel->correlationId, kernel->graphId,
                         kernel->gridX * kernel->gridY * kernel->gridZ, kernel->blockX * kernel->blockY * kernel->blockZ,
                         kernel->registersPerThread, kernel->staticSharedMemory + kernel->dynamicSharedMemory,
                         kernel->name);
        } else if (record->kind == CUPTI_ACTIVITY_KIND_MEMCPY) {
            const CUpti_ActivityMemcpy5 *copy = (const void *)record;
            const char *name = copy->copyKind == CUPTI_ACTIVITY_MEMCPY_KIND_HTOD   ? "(copy to the GPU)"
                               : copy->copyKind == CUPTI_ACTIVITY_MEMCPY_KIND_DTOH ? "(copy to the host)"
                                                                                   : "(copy)";
            write_record(copy->start, copy->end, copy->correlationId, copy->graphId, 0, 0, 0, 0, name);
        } else if (record->kind == CUPTI_ACTIVITY_KIND_MEMSET) {
            const CUpti_ActivityMemset4 *fill = (const void *)record;
            write_record(fill->start, fill->end, fill->correlationId, fill->graphId, 0, 0, 0, 0, "(memset)");
        }
    }
    fflush(trace);
    free(buffer);
}

static void check(CUptiResult result, const char *action) {
    if (result != CUPTI_SUCCESS) fprintf(stderr, "tracer: cannot %s: CUPTI error %d\n", action, result);
}

static void start_tracing(void) {
    char path[PATH_MAX];
    snprintf(path, sizeof path, "%s.%d", getenv("IZAR_TRACE_FILE"), getpid());
    if (!(trace = fopen(path, "w"))) {
        perror(path);
        return;
    }
    check(cuptiActivityRegisterCallbacks(allocate_buffer, write_buffer), "register buffers");

    uint64_t cupti_ns = 0;
    struct timespec now;
    check(cuptiGetTimestamp(&cupti_ns), "read the clock");
    clock_gettime(CLOCK_REALTIME, &now);
    clock_offset_ns = now.tv_sec * INT64_C(1000000000) + now.tv_nsec - (int64_t)cupti_ns;

    check(cuptiActivityEnable(CUPTI_ACTIVITY_KIND_CONCURRENT_KERNEL), "trace kernels");
    check(cuptiActivityEnable(CUPTI_ACTIVITY_KIND_MEMCPY), "trace copies");
    check(cuptiActivityEnable(CUPTI_ACTIVITY_KIND_MEMSET), "trace memsets");
    traced_pid = getpid();
}

static void *flush_regularly(void *switch_path) {
    if (switch_path) {
        while (access(switch_path, F_OK) != 0) usleep(POLL_INTERVAL_US);
        start_tracing();
    }
    while (trace) {
        usleep(POLL_INTERVAL_US);
        cuptiActivityFlushAll(0);
    }
    return NULL;
}

static void flush_last_records(void) {
    if (traced_pid != getpid()) return;
    traced_pid = 0;
    alarm(EXIT_TIMEOUT_S);
    cuptiActivityFlushAll(CUPTI_ACTIVITY_FLAG_FLUSH_FORCED);
    alarm(0);
}

// Izar ends without exit handlers. With LD_PRELOAD, this function takes the place of the C library's.
void _exit(int status) {
    flush_last_records();
    for (;;) syscall(SYS_exit_group, status);
}

int InitializeInjection(void) {
    char *switch_path = getenv("IZAR_TRACE_SWITCH");
    if (!switch_path) start_tracing();
    atexit(flush_last_records);
    pthread_t flusher;
    return pthread_create(&flusher, NULL, flush_regularly, switch_path) == 0;
}
