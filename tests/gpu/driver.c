/* Plays NVIDIA's driver and NCCL, so that the agent's CUDA path runs without a card: the real NVRTC compiles every
 * kernel, but nothing computes, and whatever is read from a card is zeros.
 *
 *     FAKE_CARDS=A100:80:81920,...   each card's name, architecture and MiB
 *     FAKE_VERSION=12090             the newest CUDA that the driver supports
 *     FAKE_FOLDER=PATH               gets the PTX of each kernel, and `calls`, a line for each call that matters
 *     FAKE_MISS=N                    the Nth launch is refused, and nothing else fails
 *     FAKE_FAULT=N                   the last card fails at its Nth launch
 *
 * Like the real driver, it refuses more memory than the card has, grids beyond its limits, and allocations or waits
 * while a graph is recorded. */
#define _GNU_SOURCE
#include <fcntl.h>
#include <stdatomic.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

enum { INVALID = 1, NO_MEMORY = 2, ILLEGAL_ADDRESS = 700, CAPTURING = 900, CARDS = 8, ALLOCATIONS = 1 << 20 };

static struct card { char name[32]; int arch, is_capturing; size_t bytes; atomic_size_t used; atomic_long launches; } cards[CARDS];
static int count, calls = -1;
static long fault, miss;
static __thread int current;
static size_t sizes[ALLOCATIONS];
static atomic_size_t allocations, modules, handles;

#define CARD (cards + current)
#define NOTE(format, ...) dprintf(calls, "%d " format "\n", current, ##__VA_ARGS__)
#define SUCCEEDS(name) int name() { return 0; }
#define CREATES(name) int name(size_t *out) { *out = ++handles; return 0; }

__attribute__((constructor)) static void start(void) {
    for (char *card = strtok(strdup(getenv("FAKE_CARDS")), ","); card; card = strtok(0, ","), count++) {
        sscanf(card, "%31[^:]:%d:%zu", cards[count].name, &cards[count].arch, &cards[count].bytes);
        cards[count].bytes <<= 20;
    }
    char *path;
    if (asprintf(&path, "%s/calls", getenv("FAKE_FOLDER")) > 0) calls = open(path, O_WRONLY | O_CREAT | O_APPEND, 0600);
    miss = getenv("FAKE_MISS") ? atol(getenv("FAKE_MISS")) : 0;
    fault = getenv("FAKE_FAULT") ? atol(getenv("FAKE_FAULT")) : 0;
}

/* A fault stays for the life of the process. */
static int health(void) { return fault && current == count - 1 && CARD->launches >= fault ? ILLEGAL_ADDRESS : 0; }

SUCCEEDS(cuInit)
SUCCEEDS(cuDevicePrimaryCtxRelease_v2)
int cuDriverGetVersion(int *out) { *out = atoi(getenv("FAKE_VERSION")); return 0; }
int cuGetErrorName(int code, const char **out) { *out = "simulated error"; return 0; }
int cuGetErrorString(int code, const char **out) { return cuGetErrorName(code, out); }
int cuDeviceGetCount(int *out) { *out = count; return 0; }
int cuDeviceGet(int *out, int index) { *out = index; return index < count ? 0 : INVALID; }
int cuDeviceGetName(char *out, int size, int card) { snprintf(out, size, "%s", cards[card].name); return 0; }
int cuDeviceGetPCIBusId(char *out, int size, int card) { snprintf(out, size, "0000:%02x:00.0", 16 + card); return 0; }
int cuDeviceTotalMem_v2(size_t *out, int card) { *out = cards[card].bytes; return 0; }
int cuDevicePrimaryCtxRetain(size_t *out, int card) { *out = card + 1; return 0; }
int cuCtxSetCurrent(size_t context) { current = context - 1; return 0; }
int cuCtxGetCurrent(size_t *out) { *out = 0; return 0; }
int cuCtxGetStreamPriorityRange(int *least, int *greatest) { *least = 0; *greatest = -5; return 0; }

/* Those of an A100 SXM with 80 GB. */
int cuDeviceGetAttribute(int *out, int attribute, int card) {
    const int values[128] = {
        [1] = 1024, [2] = 1024, [3] = 1024, [4] = 64, [5] = INT32_MAX, [6] = 65535, [7] = 65535, [10] = 32, [16] = 108,
        [36] = 1593000, [37] = 5120, [75] = cards[card].arch / 10, [76] = cards[card].arch % 10, [97] = 166912, [115] = 1,
    };
    *out = attribute < 128 ? values[attribute] : 0;
    return 0;
}

/* An address is the number of its allocation, followed by 40 bits. */
int cuMemAlloc_v2(size_t *out, size_t bytes) {
    if (CARD->is_capturing) return CAPTURING;
    if (CARD->used + bytes > CARD->bytes) return NOTE("refused %zu", bytes), NO_MEMORY;
    size_t number = ++allocations;
    if (number >= ALLOCATIONS) return NO_MEMORY;
    sizes[number] = bytes;
    *out = number << 40;
    NOTE("used %zu", CARD->used += bytes);
    return 0;
}
int cuMemAllocAsync(size_t *out, size_t bytes) { return cuMemAlloc_v2(out, bytes); }
int cuMemFree_v2(size_t address) { CARD->used -= sizes[address >> 40]; return 0; }
int cuMemFreeAsync(size_t address) { return cuMemFree_v2(address); }
int cuMemGetInfo_v2(size_t *free, size_t *total) { *free = CARD->bytes - CARD->used; *total = CARD->bytes; return 0; }
int cuMemAllocHost_v2(void **out, size_t bytes) { return posix_memalign(out, 4096, bytes) ? NO_MEMORY : 0; }
int cuMemFreeHost(void *memory) { free(memory); return 0; }
static int within(size_t address, size_t bytes) { return address % (1UL << 40) + bytes <= sizes[address >> 40] ? health() : INVALID; }
int cuMemcpyHtoDAsync_v2(size_t to, void *from, size_t bytes) { return within(to, bytes); }
int cuMemcpyDtoHAsync_v2(void *to, size_t from, size_t bytes) { NOTE("read %zu", bytes); memset(to, 0, bytes); return within(from, bytes); }
SUCCEEDS(cuMemcpyDtoDAsync_v2)
SUCCEEDS(cuMemcpy2DAsync_v2)

CREATES(cuStreamCreate)
CREATES(cuStreamCreateWithPriority)
CREATES(cuEventCreate)
SUCCEEDS(cuStreamDestroy_v2)
SUCCEEDS(cuEventDestroy_v2)
SUCCEEDS(cuEventRecord)
SUCCEEDS(cuStreamWaitEvent)
int cuStreamSynchronize(void) { NOTE("wait"); return CARD->is_capturing ? CAPTURING : health(); }
int cuEventSynchronize(void) { return cuStreamSynchronize(); }

int cuModuleLoadData(size_t *out, const char *ptx) {
    char path[4096];
    snprintf(path, sizeof path, "%s/%d-%zu.ptx", getenv("FAKE_FOLDER"), getpid(), *out = ++modules);
    FILE *file = fopen(path, "w");
    return file && fputs(ptx, file) >= 0 && !fclose(file) ? 0 : INVALID;
}
int cuModuleGetFunction(size_t *out, size_t module) { *out = module; return 0; }
SUCCEEDS(cuModuleUnload)
SUCCEEDS(cuFuncSetAttribute)
int cuLaunchKernel(size_t module, unsigned x, unsigned y, unsigned z, unsigned a, unsigned b, unsigned c, unsigned shared) {
    if (x > INT32_MAX || y > 65535 || z > 65535 || a * b * c > 1024 || shared > 166912) return INVALID;
    NOTE("%s %d-%zu %u %u", CARD->is_capturing ? "record" : "launch", getpid(), module, a * b * c, shared);
    return ++CARD->launches == miss ? INVALID : health();
}

int cuStreamBeginCapture_v2(void) { CARD->is_capturing = 1; return 0; }
int cuStreamEndCapture(size_t stream, size_t *out) { CARD->is_capturing = 0; *out = ++handles; return 0; }
int cuGraphGetNodes(size_t graph, void *nodes, size_t *out) { *out = 0; return 0; }
CREATES(cuGraphInstantiateWithFlags)
SUCCEEDS(cuGraphUpload)
SUCCEEDS(cuGraphDestroy)
SUCCEEDS(cuGraphExecDestroy)
int cuGraphLaunch(void) { NOTE("graph"); CARD->launches++; return health(); }

SUCCEEDS(ncclGetUniqueId)
SUCCEEDS(ncclCommDestroy)
CREATES(ncclCommInitRank)
int ncclAllReduce(size_t from, size_t to, size_t numbers) { NOTE("sum %zu", numbers); return within(from, 4 * numbers) || within(to, 4 * numbers); }
