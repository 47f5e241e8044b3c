/* The CUDA driver, runtime and cuBLAS for one GPU whose kernels do nothing.
 *
 * This file has only the functions whose answers matter. stub.py adds all others, which just report success.
 */
#define _GNU_SOURCE
#include <cuda.h>
#include <cuda_runtime_api.h>
#include <dlfcn.h>
#include <stdatomic.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>

#define HANDLE ((void *)8) /* for contexts, modules and so on; callers only check that it is not null */
#define PAGE_BYTES 4096
#define MAX_BLOCK_THREADS 1024
#define REGISTERS 65536

static struct cudaDeviceProp gpu;
static size_t usable_bytes;
static atomic_size_t used_bytes;

/* Describe the GPU, before any other call. `architecture` is 89 for sm_89. */
void stub_set_gpu(int architecture, int num_multiprocessors, size_t total_bytes, size_t free_bytes) {
    int is_turing = architecture < 80;
    size_t shared_bytes = is_turing ? 65536 : architecture == 90 ? 232448 : 101376;
    gpu = (struct cudaDeviceProp){
        .name = "Stub GPU",
        .major = architecture / 10,
        .minor = architecture % 10,
        .totalGlobalMem = total_bytes,
        .multiProcessorCount = num_multiprocessors,
        .warpSize = 32,
        .maxThreadsPerBlock = MAX_BLOCK_THREADS,
        .maxThreadsPerMultiProcessor = is_turing ? 1024 : 1536,
        .maxBlocksPerMultiProcessor = 16,
        .maxThreadsDim = {MAX_BLOCK_THREADS, MAX_BLOCK_THREADS, 64},
        .maxGridSize = {INT32_MAX, 65535, 65535},
        .regsPerBlock = REGISTERS,
        .regsPerMultiprocessor = REGISTERS,
        .sharedMemPerBlock = 49152,
        .sharedMemPerBlockOptin = shared_bytes,
        .sharedMemPerMultiprocessor = shared_bytes,
        .l2CacheSize = 4 << 20,
        .memoryBusWidth = 256,
    };
    usable_bytes = free_bytes;
}

/* Sets a function's result, and reports success. */
#define ANSWER(result, value) return *(result) = (value), 0

cudaError_t cudaGetDeviceCount(int *count) { ANSWER(count, 1); }
cudaError_t cudaGetDevice(int *device) { ANSWER(device, 0); }
cudaError_t cudaDriverGetVersion(int *version) { ANSWER(version, CUDA_VERSION); }
cudaError_t cudaRuntimeGetVersion(int *version) { ANSWER(version, CUDA_VERSION); }
cudaError_t cudaGetDeviceProperties(struct cudaDeviceProp *properties, int device) { ANSWER(properties, gpu); }
cudaError_t cudaEventElapsedTime(float *time_ms, cudaEvent_t start, cudaEvent_t end) { ANSWER(time_ms, 10); }
CUresult cuDriverGetVersion(int *version) { ANSWER(version, CUDA_VERSION); }
CUresult cuDeviceGetCount(int *count) { ANSWER(count, 1); }
CUresult cuDeviceGet(CUdevice *device, int number) { ANSWER(device, 0); }
CUresult cuCtxGetDevice(CUdevice *device) { ANSWER(device, 0); }
CUresult cuCtxGetCurrent(CUcontext *context) { ANSWER(context, HANDLE); }
CUresult cuDevicePrimaryCtxGetState(CUdevice device, unsigned *flags, int *is_active) { ANSWER(is_active, 1); }
CUresult cuModuleLoad(CUmodule *module, const char *path) { ANSWER(module, HANDLE); }
CUresult cuModuleLoadData(CUmodule *module, const void *image) { ANSWER(module, HANDLE); }
CUresult cuModuleGetFunction(CUfunction *function, CUmodule module, const char *name) { ANSWER(function, HANDLE); }
int cublasCreate_v2(void **handle) { ANSWER(handle, HANDLE); }

int cublasLtMatmulAlgoGetHeuristic(void *handle, void *operation, void *a, void *b, void *c, void *d, void *preference,
                                   int num_wanted, void *algorithms, int *num_found) {
    ANSWER(num_found, 1);
}

cudaError_t cudaDeviceGetStreamPriorityRange(int *least, int *greatest) {
    *least = 0;
    ANSWER(greatest, -3);
}

cudaError_t cudaDeviceGetAttribute(int *value, enum cudaDeviceAttr attribute, int device) {
    switch (attribute) {
    case cudaDevAttrComputeCapabilityMajor: ANSWER(value, gpu.major);
    case cudaDevAttrComputeCapabilityMinor: ANSWER(value, gpu.minor);
    case cudaDevAttrMultiProcessorCount: ANSWER(value, gpu.multiProcessorCount);
    case cudaDevAttrWarpSize: ANSWER(value, gpu.warpSize);
    case cudaDevAttrMaxGridDimX: ANSWER(value, gpu.maxGridSize[0]);
    case cudaDevAttrMaxRegistersPerBlock: ANSWER(value, gpu.regsPerBlock);
    default: ANSWER(value, gpu.sharedMemPerBlockOptin); /* also serves as any other limit or clock rate */
    }
}

/* The driver and the runtime give their attributes the same numbers. */
CUresult cuDeviceGetAttribute(int *value, CUdevice_attribute attribute, CUdevice device) {
    return (CUresult)cudaDeviceGetAttribute(value, (enum cudaDeviceAttr)attribute, device);
}

cudaError_t cudaFuncGetAttributes(struct cudaFuncAttributes *attributes, const void *function) {
    int version = 10 * gpu.major + gpu.minor;
    version = version == 89 ? 86 : version; /* torch has no kernels for sm_89, which runs those for sm_86 */
    ANSWER(attributes, ((struct cudaFuncAttributes){
                           .ptxVersion = version, .binaryVersion = version, .maxThreadsPerBlock = MAX_BLOCK_THREADS}));
}

CUresult cuFuncGetAttribute(int *value, CUfunction_attribute attribute, CUfunction function) {
    ANSWER(value, attribute == CU_FUNC_ATTRIBUTE_MAX_THREADS_PER_BLOCK ? MAX_BLOCK_THREADS : 0);
}

cudaError_t cudaOccupancyMaxActiveBlocksPerMultiprocessorWithFlags(int *num_blocks, const void *function, int num_threads,
                                                                   size_t shared_bytes, unsigned flags) {
    ANSWER(num_blocks, 2);
}

cudaError_t cudaGetDriverEntryPointByVersion(const char *name, void **function, unsigned version, unsigned long long flags,
                                             enum cudaDriverEntryPointQueryResult *status) {
    if (status) *status = cudaDriverEntryPointSuccess;
    ANSWER(function, dlsym(RTLD_DEFAULT, name));
}

/* Streams and graphs are only numbers. One stream at a time can capture, and waiting for it is then an error. */
static atomic_size_t num_handles = 16;
static cudaStream_t capturing;
static unsigned long long capture_id;

cudaError_t cudaStreamCreateWithPriority(cudaStream_t *stream, unsigned flags, int priority) {
    ANSWER(stream, (cudaStream_t)++num_handles);
}

cudaError_t cudaStreamBeginCapture(cudaStream_t stream, enum cudaStreamCaptureMode mode) {
    capture_id++;
    ANSWER(&capturing, stream);
}

cudaError_t cudaStreamEndCapture(cudaStream_t stream, cudaGraph_t *graph) {
    capturing = NULL;
    ANSWER(graph, (cudaGraph_t)++num_handles);
}

cudaError_t cudaStreamIsCapturing(cudaStream_t stream, enum cudaStreamCaptureStatus *status) {
    ANSWER(status, capturing && stream == capturing);
}

cudaError_t cudaStreamGetCaptureInfo(cudaStream_t stream, enum cudaStreamCaptureStatus *status, unsigned long long *id,
                                     cudaGraph_t *graph, const cudaGraphNode_t **nodes, const cudaGraphEdgeData **edges,
                                     size_t *num_nodes) {
    if (id) *id = capture_id;
    if (graph) *graph = HANDLE;
    if (num_nodes) *num_nodes = 0;
    return cudaStreamIsCapturing(stream, status);
}

cudaError_t cudaStreamSynchronize(cudaStream_t stream) { return capturing ? cudaErrorStreamCaptureUnsupported : 0; }
cudaError_t cudaDeviceSynchronize(void) { return cudaStreamSynchronize(capturing); }
cudaError_t cudaGraphGetNodes(cudaGraph_t graph, cudaGraphNode_t *nodes, size_t *num_nodes) { ANSWER(num_nodes, 1); }

cudaError_t cudaGraphInstantiateWithFlags(cudaGraphExec_t *executable, cudaGraph_t graph, unsigned long long flags) {
    ANSWER(executable, HANDLE);
}

/* Code with the syntax kernel<<<...>>> skips the launch if this is not zero. */
int __cudaPushCallConfiguration(void) { return 1; }

/* The GPU's memory is only a range of addresses, so it needs no RAM. As with a real GPU, the CPU cannot read it.
 * One more page in front of it holds its size. */
cudaError_t cudaMalloc(void **memory, size_t size_bytes) {
    if (used_bytes + size_bytes > usable_bytes) return cudaErrorMemoryAllocation;
    char *start = mmap(NULL, PAGE_BYTES + size_bytes, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
    if (start == MAP_FAILED) return cudaErrorMemoryAllocation;
    mprotect(start, PAGE_BYTES, PROT_READ | PROT_WRITE);
    *(size_t *)start = size_bytes;
    used_bytes += size_bytes;
    ANSWER(memory, start + PAGE_BYTES);
}

cudaError_t cudaFree(void *memory) {
    if (!memory) return cudaSuccess;
    char *start = (char *)memory - PAGE_BYTES;
    size_t size_bytes = *(size_t *)start;
    used_bytes -= size_bytes;
    munmap(start, PAGE_BYTES + size_bytes);
    return cudaSuccess;
}

cudaError_t cudaMemGetInfo(size_t *free_bytes, size_t *total_bytes) {
    *free_bytes = usable_bytes - used_bytes;
    ANSWER(total_bytes, gpu.totalGlobalMem);
}

/* Pinned memory has its own range of addresses, and is never used again. A page in front of it holds its size. */
#define PINNED_BYTES (1ul << 40)
static char *pinned;
static atomic_size_t pinned_bytes;

cudaError_t cudaHostAlloc(void **memory, size_t size_bytes, unsigned flags) {
    if (!pinned) pinned = mmap(NULL, PINNED_BYTES, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
    size_t all_bytes = (size_bytes / PAGE_BYTES + 2) * PAGE_BYTES;
    char *start = pinned + atomic_fetch_add(&pinned_bytes, all_bytes);
    mprotect(start, all_bytes, PROT_READ | PROT_WRITE);
    *(size_t *)start = all_bytes;
    ANSWER(memory, start + PAGE_BYTES);
}

cudaError_t cudaFreeHost(void *memory) {
    char *start = (char *)memory - PAGE_BYTES;
    return madvise(start, *(size_t *)start, MADV_DONTNEED);
}

cudaError_t cudaPointerGetAttributes(struct cudaPointerAttributes *attributes, const void *pointer) {
    int is_pinned = pinned && (size_t)((const char *)pointer - pinned) < PINNED_BYTES;
    ANSWER(&attributes->type, is_pinned ? cudaMemoryTypeHost : cudaMemoryTypeUnregistered);
}

CUresult cuPointerGetAttribute(void *value, CUpointer_attribute attribute, CUdeviceptr pointer) {
    ANSWER((CUdeviceptr *)value, pointer); /* Triton asks only for the address on the GPU */
}

/* Every value that is read from the GPU is zero. */
cudaError_t cudaMemcpyAsync(void *target, const void *source, size_t size_bytes, enum cudaMemcpyKind kind,
                            cudaStream_t stream) {
    if (kind == cudaMemcpyDeviceToHost) memset(target, 0, size_bytes);
    return cudaSuccess;
}
