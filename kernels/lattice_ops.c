/* The three operations of the 4-bit codec on all weights of a slice. kernels/lattice_ops.py does the same in torch.

   Each operation works block by block (256 values; the last block may be shorter). Intermediate results stay in the
   CPU's L1 cache, so each vector is read once and written once. The compiler makes several versions of each
   operation for different instruction sets, and the loader picks the best one for this CPU. All versions give the
   same bits: sums have a fixed order, and multiplications and additions are never fused (-ffp-contract=off). */

#include <math.h>
#include <stdint.h>
#include <string.h>

#if defined(__x86_64__) && defined(__GLIBC__) && __GNUC__ >= 12 && !defined(__clang__) /* older versions refuse the names */
#define VERSIONS __attribute__((target_clones("arch=x86-64-v4", "arch=x86-64-v3", "default")))
#else
#define VERSIONS
#endif
#define INLINE static inline __attribute__((always_inline))

enum { BLOCK = 256, AHEAD = 1024 };

/* These must equal the constants in kernels/lattice.py and kernels/lattice_ops.py. */
static const float MIN_NORMAL = 1.17549435e-38f;
static const float STEP_PER_DISTANCE = 0.625f;
static const float MIN_STEP = 0x1p-20f;
static const float MAX_K = 0x1p22f;
static const float FIRST_DISTANCE = 2.0f;
static const float MIN_DISTANCE = 0x1p-14f;
static const float MAX_DISTANCE = 16.0f;
static const float SMALL_WEIGHT = 0x1p-8f;

/* ---- numbers */

INLINE uint32_t bits_of(float x) { uint32_t bits; memcpy(&bits, &x, 4); return bits; }
INLINE float from_bits(uint32_t bits) { float x; memcpy(&x, &bits, 4); return x; }

/* The nearest bfloat16 of x >= 0, half to even. Infinity and NaN are returned unchanged. */
INLINE float rounded_to_bfloat16(float x) {
    uint32_t bits = bits_of(x);
    return x < INFINITY ? from_bits((bits + 0x7FFF + (bits >> 16 & 1)) & 0xFFFF0000u) : x;
}

INLINE void write_bfloat16(uint8_t *at, float x) {
    uint16_t half = (uint16_t)(bits_of(x) >> 16);
    memcpy(at, &half, 2);
}

INLINE float read_bfloat16(const uint8_t *at) {
    uint16_t half;
    memcpy(&half, at, 2);
    return from_bits((uint32_t)half << 16);
}

/* 1 / step, and 0 for steps that a correct sender never writes */
INLINE float inverse_of(float step) { return step >= MIN_NORMAL && step < INFINITY ? 1.0f / step : 0.0f; }

/* max|x|, or NaN if x contains NaN. Non-negative floats have the same order as their bits, and NaN comes last. */
INLINE float largest(const float *restrict x) {
    uint32_t peak = 0;
    for (int i = 0; i < BLOCK; i++) {
        uint32_t bits = bits_of(x[i]) & 0x7FFFFFFFu;
        peak = bits > peak ? bits : peak;
    }
    return from_bits(peak);
}

/* Adds the second half to the first until one number is left. The torch version adds in the same order. */
INLINE float sum_of_squares(const float *restrict x) {
    float sums[BLOCK / 2];
    for (int i = 0; i < BLOCK / 2; i++) sums[i] = x[i] * x[i] + x[i + BLOCK / 2] * x[i + BLOCK / 2];
    for (int half = BLOCK / 4; half; half /= 2)
        for (int i = 0; i < half; i++) sums[i] += sums[i + half];
    return sums[0];
}

/* ---- memory */

/* Load the block at `begin` + AHEAD into the cache. The CPU's own prefetching stops at the end of each page. */
INLINE void prefetch(const float *x, int64_t begin, int64_t end) {
    if (end - begin < AHEAD + BLOCK) return;
    for (int i = 0; i < BLOCK; i += 16) __builtin_prefetch(x + begin + AHEAD + i);
}

/* The block at `begin`. If it is short, returns a copy that is padded with zeros. */
INLINE float *block_of(float *x, float *restrict copy, int64_t begin, int count) {
    if (count == BLOCK) return x + begin;
    memset(copy, 0, BLOCK * sizeof *copy);
    return memcpy(copy, x + begin, (size_t)count * sizeof *copy);
}

INLINE void copy_back(float *x, const float *copy, int64_t begin, int count) {
    if (count < BLOCK) memcpy(x + begin, copy, (size_t)count * sizeof *copy);
}

INLINE int count_of(int64_t numel, int64_t begin) { return numel - begin < BLOCK ? (int)(numel - begin) : BLOCK; }

/* ---- the format of kernels/lattice.py: steps (2 bytes per block) | checksums (2 bytes) | codes (128 bytes) */

typedef struct {
    uint8_t *step, *checksum, *codes;
} Encoded;

INLINE Encoded encoded_block(const uint8_t *payload, int64_t block, int64_t num_blocks) {
    uint8_t *bytes = (uint8_t *)payload;
    return (Encoded){bytes + 2 * block, bytes + 2 * (num_blocks + block), bytes + 4 * num_blocks + BLOCK / 2 * block};
}

/* `peak` is max|x| */
INLINE void encode(const float *restrict x, float peak, float target_step, const int32_t *restrict weights,
                   Encoded out) {
    uint8_t unpacked[BLOCK];
    float smallest = peak * MIN_STEP;
    smallest = smallest < MIN_NORMAL ? MIN_NORMAL : smallest;
    float step = rounded_to_bfloat16(target_step != target_step || target_step > smallest ? target_step : smallest);
    float inverse = inverse_of(step);
    uint32_t checksum = 0;
    write_bfloat16(out.step, inverse > 0.0f ? step : 0.0f);
    if (inverse == 0.0f) { /* unreadable */
        memset(out.codes, 0, BLOCK / 2);
        memset(out.checksum, 0, 2);
        return;
    }
    for (int i = 0; i < BLOCK; i++) {
        int32_t k = (int32_t)rintf(x[i] * inverse);
        unpacked[i] = (uint8_t)(k & 15);
        checksum += (uint32_t)(k >> 4) * (uint32_t)weights[i];
    }
    for (int i = 0; i < BLOCK / 2; i++) out.codes[i] = (uint8_t)(unpacked[i] | unpacked[i + BLOCK / 2] << 4);
    uint16_t low = (uint16_t)checksum;
    memcpy(out.checksum, &low, 2);
}

/* Returns whether the block is readable. If not, the values in `out` are meaningless. */
INLINE int decode(Encoded in, const float *restrict near, const int32_t *restrict weights, float *restrict out) {
    float step = read_bfloat16(in.step), inverse = inverse_of(step), m[BLOCK];
    if (inverse == 0.0f) return 0;
    for (int i = 0; i < BLOCK; i++) m[i] = rintf(near[i] * inverse);
    if (!(largest(m) <= MAX_K)) return 0;
    uint32_t checksum = 0;
    for (int i = 0; i < BLOCK / 2; i++) {
        int32_t low = in.codes[i] & 15, high = in.codes[i] >> 4;
        int32_t low_part = ((int32_t)m[i] - low + 7) >> 4, high_part = ((int32_t)m[i + BLOCK / 2] - high + 7) >> 4;
        checksum += (uint32_t)low_part * (uint32_t)weights[i] + (uint32_t)high_part * (uint32_t)weights[i + BLOCK / 2];
        out[i] = (float)(low_part * 16 + low) * step;
        out[i + BLOCK / 2] = (float)(high_part * 16 + high) * step;
    }
    uint16_t sent;
    memcpy(&sent, in.checksum, 2);
    return sent == (uint16_t)checksum;
}

/* difference = theirs - ours, both as sent, and zeros from `count` on. Returns whether the block is readable. */
INLINE int differ(Encoded theirs, Encoded ours, const float *restrict base, const int32_t *restrict weights,
                  int count, float *restrict difference) {
    if (!decode(theirs, base, weights, difference)) return 0;
    float step = read_bfloat16(ours.step), inverse = inverse_of(step);
    for (int i = 0; i < BLOCK; i++) difference[i] -= rintf(base[i] * inverse) * step;
    for (int i = count; i < BLOCK; i++) difference[i] = 0.0f;
    return 1;
}

/* ---- the operations, on the values from `begin` to `end`; `begin` is a multiple of BLOCK */

/* Encode theta, adapt the expected `distance` of each block to that between theta and base, and copy theta to base.
   Returns the sum of (theta - base)^2. */
VERSIONS double llm_node_pack(float *theta, float *base, float *distance, uint8_t *payload, const int32_t *weights,
                              float drift, int64_t begin, int64_t end, int64_t numel) {
    int64_t num_blocks = (numel + BLOCK - 1) / BLOCK;
    double sum = 0.0;
    float copies[2][BLOCK], moved[BLOCK];
    for (; begin < end; begin += BLOCK) {
        int count = count_of(numel, begin);
        prefetch(theta, begin, end);
        prefetch(base, begin, end);
        const float *now = block_of(theta, copies[0], begin, count), *before = block_of(base, copies[1], begin, count);
        for (int i = 0; i < BLOCK; i++) moved[i] = now[i] - before[i];
        float squares = sum_of_squares(moved), motion = sqrtf(squares / (float)count);
        float peak = largest(now), *far = distance + begin / BLOCK;
        float drifted = fminf(*far + drift * motion, peak);
        float grown = *far > 0.0f ? fmaxf(fmaxf(*far, drifted), motion) : FIRST_DISTANCE * motion;
        *far = fminf(fmaxf(grown, MIN_DISTANCE * peak), MAX_DISTANCE * fmaxf(peak, SMALL_WEIGHT));
        if (payload) encode(now, peak, *far * STEP_PER_DISTANCE, weights, encoded_block(payload, begin / BLOCK, num_blocks));
        memcpy(base + begin, now, (size_t)count * sizeof *now);
        sum += squares;
    }
    return sum;
}

/* squares = the sum of (theirs - ours)^2 for each block, or -1 if the block is unreadable. */
VERSIONS void llm_node_measure(float *base, const uint8_t *ours, const uint8_t *theirs, const int32_t *weights,
                               float *squares, int64_t begin, int64_t end, int64_t numel) {
    int64_t num_blocks = (numel + BLOCK - 1) / BLOCK;
    float copy[BLOCK], difference[BLOCK];
    for (; begin < end; begin += BLOCK) {
        int64_t block = begin / BLOCK;
        int count = count_of(numel, begin);
        prefetch(base, begin, end);
        int readable = differ(encoded_block(theirs, block, num_blocks), encoded_block(ours, block, num_blocks),
                              block_of(base, copy, begin, count), weights, count, difference);
        squares[block] = readable ? sum_of_squares(difference) : -1.0f;
    }
}

/* mean = base + sum of fraction * (theirs - ours);  theta += mean - base;  base = mean */
VERSIONS void llm_node_average(float *theta, float *base, const int32_t *weights, const uint8_t *const *ours,
                               const uint8_t *const *theirs, const float *fractions, int32_t num_partners, int64_t begin,
                               int64_t end, int64_t numel) {
    int64_t num_blocks = (numel + BLOCK - 1) / BLOCK;
    float copies[2][BLOCK], difference[BLOCK], mean[BLOCK];
    for (; begin < end; begin += BLOCK) {
        int64_t block = begin / BLOCK;
        int count = count_of(numel, begin);
        prefetch(theta, begin, end);
        prefetch(base, begin, end);
        float *now = block_of(theta, copies[0], begin, count), *sent = block_of(base, copies[1], begin, count);
        memcpy(mean, sent, sizeof mean);
        for (int partner = 0; partner < num_partners; partner++) {
            Encoded own = encoded_block(ours[partner], block, num_blocks);
            Encoded other = encoded_block(theirs[partner], block, num_blocks);
            if (!differ(other, own, sent, weights, count, difference)) continue; /* an unreadable block is ignored */
            for (int i = 0; i < BLOCK; i++) mean[i] += difference[i] * fractions[partner];
        }
        /* exactly the mean if theta has not changed since it was packed */
        for (int i = 0; i < BLOCK; i++) now[i] = (now[i] - sent[i]) + mean[i];
        copy_back(theta, now, begin, count);
        memcpy(base + begin, mean, (size_t)count * sizeof *mean);
    }
}
