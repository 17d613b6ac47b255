// A stand-in for CUDA and cuDNN that lets tests run ONNX Runtime's real CUDA provider without a GPU. The provider
// places nodes, allocates, copies and plans as it would on hardware. Device memory is host memory and kernels never
// run, so only operators that just copy data return correct results. get.sh compiles this file into each CUDA library,
// with no-ops for all other functions.
//
// Environment variables:
//   STANDIN_GPUS     number of GPUs; default 1
//   STANDIN_STATE    file that holds struct state, for tests to read and change
//   STANDIN_CONV_US  microseconds that each convolution takes
//   STANDIN_ECHO     if set, each output is a sample of the run's input, so that its rows are independent
#include <fcntl.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>

enum { NO_MEMORY = 2, INVALID_DEVICE = 101, PAGE = 4096 };
enum { TO_DEVICE = 1, TO_HOST = 2 };

// A run is counted when it copies an output to the host. test/e2e relies on this layout.
static struct state {
	int64_t device_bytes, peak_bytes;
	int64_t runs, planning_runs; // a run plans if it has made a plan for a convolution
	int64_t input_bytes;         // the sum of each run's input
	int64_t planned;             // whether the current run has
	int64_t error;               // returned by every copy if it is not 0, as with a broken context
	int64_t capacity;            // bytes that cudaMalloc can hand out; 0 means any number
} unshared, *state = &unshared;

__attribute__((constructor)) static void map_state(void) {
	const char *path = getenv("STANDIN_STATE");
	if (!path) return;
	int file = open(path, O_RDWR | O_CLOEXEC);
	state = mmap(NULL, sizeof *state, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
	if (state == MAP_FAILED) abort();
	close(file);
}

static int64_t add(int64_t *counter, int64_t n) { return __atomic_add_fetch(counter, n, __ATOMIC_SEQ_CST); }

static __thread int current;

// gpus returns the number of simulated GPUs, set by STANDIN_GPUS.
static int gpus(void) {
	const char *n = getenv("STANDIN_GPUS");
	return n ? atoi(n) : 1;
}

static int allocate(void **to, size_t size) {
	*to = aligned_alloc(256, (size + 255) & ~(size_t)255);
	return *to ? 0 : NO_MEMORY;
}

int cudaGetDeviceCount(int *n) { return *n = gpus(), 0; }
int cudaGetDevice(int *device) { return *device = current, 0; }
int cudaSetDevice(int device) {
	if (device < 0 || device >= gpus()) return INVALID_DEVICE;
	current = device;
	return 0;
}

// The start of CUDA 13's cudaDeviceProp. The provider divides by several of these limits.
struct properties {
	char name[256], ids[28];
	size_t memory, shared_memory_per_block;
	int registers_per_block, warp;
	size_t pitch;
	int threads_per_block, threads[3], grid[3];
	size_t constant_memory;
	int major, minor;
	size_t texture_alignment[2];
	int processors;
};

int cudaGetDeviceProperties(struct properties *p, int device) {
	(void)device;
	*p = (struct properties){
		.name = "stand-in", .shared_memory_per_block = 48 << 10, .warp = 32, .threads_per_block = 1024,
		.threads = {1024, 1024, 64}, .grid = {INT32_MAX, 65535, 65535}, .major = 8, .processors = 108,
	};
	return 0;
}

int cudaDeviceGetAttribute(int *value, int attribute, int device) {
	(void)attribute, (void)device;
	return *value = 8, 0;
}

int cudaRuntimeGetVersion(int *version) { return *version = 13000, 0; }
int cudaDriverGetVersion(int *version) { return *version = 13000, 0; }

int cudaMemGetInfo(size_t *free, size_t *total) { return *free = *total = (size_t)16 << 30, 0; }

// cudaMalloc returns pages that cost nothing until they are written. One more page before them holds the size.
int cudaMalloc(char **to, size_t size) {
	if (state->capacity && state->device_bytes + (int64_t)size > state->capacity) return NO_MEMORY;
	char *pages = mmap(NULL, PAGE + size, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
	if (pages == MAP_FAILED) return NO_MEMORY;
	memcpy(pages, &size, sizeof size);
	*to = pages + PAGE;
	int64_t held = add(&state->device_bytes, size);
	if (held > state->peak_bytes) state->peak_bytes = held;
	return 0;
}

int cudaFree(char *p) {
	if (!p) return 0;
	size_t size;
	memcpy(&size, p - PAGE, sizeof size);
	add(&state->device_bytes, -size);
	return munmap(p - PAGE, PAGE + size);
}

int cudaMallocHost(void **to, size_t size) { return allocate(to, size); }
int cudaHostAlloc(void **to, size_t size, unsigned flags) { return (void)flags, allocate(to, size); }
int cudaFreeHost(void *p) { return free(p), 0; }

int cudaMemcpy(void *to, const void *from, size_t size, int kind) { return (void)kind, memmove(to, from, size), 0; }

static __thread const float *input; // the current run's last copy of at least a page; smaller ones hold shapes
static __thread size_t input_size;

int cudaMemcpyAsync(void *to, const void *from, size_t size, int kind, void *stream) {
	(void)stream;
	if (state->error) return state->error;
	memmove(to, from, size);
	if (kind == TO_DEVICE && size >= PAGE) input = to, input_size = size;
	if (kind != TO_HOST) return 0;

	if (getenv("STANDIN_ECHO") && input_size) {
		for (size_t i = 0; i < size / sizeof(float); i++) ((float *)to)[i] = input[i * input_size / size];
	}
	add(&state->runs, 1);
	add(&state->planning_runs, __atomic_exchange_n(&state->planned, 0, __ATOMIC_SEQ_CST));
	add(&state->input_bytes, input_size);
	input_size = 0;
	return 0;
}

int cudaMemset(void *to, int value, size_t size) { return memset(to, value, size), 0; }
int cudaMemsetAsync(void *to, int value, size_t size, void *stream) { return (void)stream, memset(to, value, size), 0; }

int cudaStreamCreate(void **stream) { return allocate(stream, 1); }
int cudaStreamCreateWithFlags(void **stream, unsigned flags) { return (void)flags, allocate(stream, 1); }
int cudaStreamDestroy(void *stream) { return free(stream), 0; }
int cudaStreamIsCapturing(void *stream, int *capturing) { return (void)stream, *capturing = 0; }
int cudaEventCreate(void **event) { return allocate(event, 1); }
int cudaEventCreateWithFlags(void **event, unsigned flags) { return (void)flags, allocate(event, 1); }
int cudaEventDestroy(void *event) { return free(event), 0; }

int cublasCreate_v2(void **handle) { return allocate(handle, 1); }
int cublasDestroy_v2(void *handle) { return free(handle), 0; }
int cublasLtCreate(void **handle) { return allocate(handle, 1); }
int cublasLtDestroy(void *handle) { return free(handle), 0; }
int cudnnCreate(void **handle) { return allocate(handle, 1); }
int cudnnDestroy(void *handle) { return free(handle), 0; }

size_t cudnnGetVersion(void) { return 91000; }

// Constants of cudnn_graph.h.
enum { EXECUTION_PLAN = 5, TYPE_INT64 = 3, HEURISTIC_RESULTS = 202, SHARED_MEMORY_USED = 304 };

int cudnnBackendCreateDescriptor(int type, void **descriptor) {
	if (type == EXECUTION_PLAN) state->planned = 1;
	*descriptor = state; // never read
	return 0;
}

// cudnnBackendGetAttribute describes a single engine for each convolution, which needs no memory of its own.
int cudnnBackendGetAttribute(void *descriptor, int name, int type, int64_t wanted, int64_t *count, void *values) {
	(void)descriptor;
	if (count) *count = name == HEURISTIC_RESULTS;
	if (name == SHARED_MEMORY_USED) memset(values, 0, sizeof(int32_t));
	else if (type == TYPE_INT64 && wanted > 0 && values) memset(values, 0, sizeof(int64_t));
	return 0;
}

int cudnnBackendExecute(void) {
	const char *delay = getenv("STANDIN_CONV_US");
	if (delay) usleep(atoi(delay));
	return 0;
}

const char *cudnnGetErrorString(int code) { return (void)code, "an error of the stand-in for cuDNN"; }
const char *cudaGetErrorName(int code) { return (void)code, "an error"; }
const char *cudaGetErrorString(int code) { return code == NO_MEMORY ? "out of memory" : "an error of the stand-in"; }

void *__cudaRegisterFatBinary(void *binary) { return binary; }
