/* The operations of kernels/int8.py for x86 CPUs with AVX2. That file does the same in torch.

   Rounding and rescaling read each array once, where torch needs a pass for each operation. The matrix product is for
   CPUs without AVX512-VNNI, on which torch's own is 25 times slower than fp32. It widens the values to 16 bits, because
   AVX2's instruction for 8 bits saturates. Widths are multiples of 64, or of 16 in the product. All arrays are contiguous. */

#if !defined(__x86_64__)
int is_supported(void) { return 0; }
#else

int is_supported(void) { return __builtin_cpu_supports("avx2"); }

#pragma GCC target("avx2")
#include <immintrin.h>
#include <stdint.h>
#include <string.h>

#define INLINE static inline __attribute__((always_inline))
#define UNROLLED _Pragma("GCC unroll 8")
#define MIN(a, b) ((a) < (b) ? (a) : (b))

/* These must equal the constants in kernels/int8.py. */
enum { BLOCK = 64 };
static const float LARGEST = 127.0f;
static const float LEAST_PEAK = 1e-30f;

/* ---- rounding and rescaling */

/* The Hadamard transform of 64 values, divided by 8. */
INLINE void rotate(__m256 v[8]) {
    UNROLLED for (int i = 0; i < 8; i++) {
        __m256 x = v[i] * 0.125f;
        x = _mm256_permute_ps(x, 0xB1) + x * _mm256_setr_ps(1, -1, 1, -1, 1, -1, 1, -1);
        x = _mm256_permute_ps(x, 0x4E) + x * _mm256_setr_ps(1, 1, -1, -1, 1, 1, -1, -1);
        v[i] = _mm256_permute2f128_ps(x, x, 1) + x * _mm256_setr_ps(1, 1, 1, 1, -1, -1, -1, -1);
    }
    UNROLLED for (int distance = 1; distance < 8; distance *= 2) {
        UNROLLED for (int i = 0; i < 8; i++) {
            if (i & distance) continue;
            __m256 first = v[i], second = v[i + distance];
            v[i] = first + second;
            v[i + distance] = first - second;
        }
    }
}

/* The larger of `peak` and |x|. The bits are compared as integers, so that NaN is the largest value and is not lost. */
INLINE __m256 larger(__m256 peak, __m256 x) {
    return (__m256)_mm256_max_epi32((__m256i)peak, (__m256i)x & _mm256_set1_epi32(0x7FFFFFFF));
}

/* Writes 32 values that lie between -127 and 127 as the nearest int8. */
INLINE void store_int8(int8_t *out, __m256 a, __m256 b, __m256 c, __m256 d) {
    __m256i low = _mm256_packs_epi32(_mm256_cvtps_epi32(a), _mm256_cvtps_epi32(b));
    __m256i high = _mm256_packs_epi32(_mm256_cvtps_epi32(c), _mm256_cvtps_epi32(d));
    __m256i order = _mm256_setr_epi32(0, 4, 1, 5, 2, 6, 3, 7);
    _mm256_storeu_si256((__m256i *)out, _mm256_permutevar8x32_epi32(_mm256_packs_epi16(low, high), order));
}

/* Rounds one row, and returns its scale. The largest absolute value is among the eight of `peak`. */
INLINE float round_row(const __m256 *row, __m256 peak, int8_t *out, int64_t width) {
    peak = larger(peak, _mm256_permute2f128_ps(peak, peak, 1));
    peak = larger(peak, _mm256_permute_ps(peak, 0x4E));
    float scale = larger(peak, _mm256_permute_ps(peak, 0xB1))[0] / LARGEST;
    float inverse = 1.0f / scale;
    for (int64_t i = 0; i < width / 8; i += 4)
        store_int8(out + 8 * i, row[i] * inverse, row[i + 1] * inverse, row[i + 2] * inverse, row[i + 3] * inverse);
    return scale;
}

/* Rounds each row of x [rows, width], after it is multiplied by `factors` [width], or rotated if they are NULL. */
void round_rows(const float *x, const float *factors, int8_t *values, float *scales, int64_t rows, int64_t width,
                int64_t threads) {
#pragma omp parallel for num_threads(threads)
    for (int64_t r = 0; r < rows; r++) {
        __m256 row[width / 8];
        __m256 peak = _mm256_set1_ps(LEAST_PEAK);
        for (int64_t at = 0; at < width; at += BLOCK) {
            __m256 v[8];
            UNROLLED for (int i = 0; i < 8; i++) v[i] = _mm256_loadu_ps(x + r * width + at + 8 * i);
            if (factors) {
                UNROLLED for (int i = 0; i < 8; i++) v[i] *= _mm256_loadu_ps(factors + at + 8 * i);
            } else {
                rotate(v);
            }
            UNROLLED for (int i = 0; i < 8; i++) peak = larger(peak, row[at / 8 + i] = v[i]);
        }
        scales[r] = round_row(row, peak, values + r * width, width);
    }
}

/* Rounds each column of x [rows, width], after it is multiplied by `factors` [rows]. */
void round_columns(const float *x, const float *factors, int8_t *values, float *scales, int64_t rows, int64_t width,
                   int64_t threads) {
    const int64_t share = (width / BLOCK + threads - 1) / threads * BLOCK;
#pragma omp parallel for num_threads(threads)
    for (int64_t first = 0; first < width; first += share) {
        const int64_t count = MIN(share, width - first) / 8;
        __m256 peaks[count], inverses[count];
        for (int64_t i = 0; i < count; i++) peaks[i] = _mm256_set1_ps(LEAST_PEAK);
        for (int64_t r = 0; r < rows; r++)
            for (int64_t i = 0; i < count; i++)
                peaks[i] = larger(peaks[i], _mm256_loadu_ps(x + r * width + first + 8 * i) * factors[r]);
        for (int64_t i = 0; i < count; i++) {
            _mm256_storeu_ps(scales + first + 8 * i, peaks[i] / LARGEST);
            inverses[i] = 1.0f / (peaks[i] / LARGEST);
        }
        for (int64_t r = 0; r < rows; r++)
            for (int64_t i = 0; i < count; i += 4) {
                const int64_t at = r * width + first + 8 * i;
                __m256 v[4];
                UNROLLED for (int j = 0; j < 4; j++) v[j] = _mm256_loadu_ps(x + at + 8 * j) * factors[r] * inverses[i + j];
                store_int8(values + at, v[0], v[1], v[2], v[3]);
            }
    }
}

/* Turns int32 sums [rows, width] into fp32, in place. They are multiplied by the scale of their row. Then they are
   multiplied by the scale of their column, or rotated if `column_scales` is NULL. */
void rescale(void *sums, const float *row_scales, const float *column_scales, int64_t rows, int64_t width,
             int64_t threads) {
#pragma omp parallel for num_threads(threads)
    for (int64_t r = 0; r < rows; r++)
        for (int64_t at = 0; at < width; at += BLOCK) {
            float *block = (float *)sums + r * width + at;
            __m256 v[8];
            UNROLLED for (int i = 0; i < 8; i++)
                v[i] = _mm256_cvtepi32_ps((__m256i)_mm256_loadu_ps(block + 8 * i)) * row_scales[r];
            if (column_scales) {
                UNROLLED for (int i = 0; i < 8; i++) v[i] *= _mm256_loadu_ps(column_scales + at + 8 * i);
            } else {
                rotate(v);
            }
            UNROLLED for (int i = 0; i < 8; i++) _mm256_storeu_ps(block + 8 * i, v[i]);
        }
}

/* ---- the matrix product

   It has the usual blocks (Goto and van de Geijn 2008). A tile of sums stays in registers, DEPTH rows of a panel of B
   in the L1 cache, and BLOCK_ROWS rows of A in the L2 cache. Both are first copied as pairs of 16-bit values that are
   neighbours in the inner dimension. One instruction multiplies eight such pairs, and adds the two products of each. */

enum { TILE_ROWS = 6, TILE_COLUMNS = 16, BLOCK_ROWS = 96, DEPTH = 512 };

/* Copies `count` lines whose `depth` values follow each other. A pair's place is line · per_line + pair · per_pair. */
INLINE void pair_along(int16_t *restrict to, int64_t per_line, int64_t per_pair, const int8_t *restrict from,
                       int64_t stride, int64_t count, int64_t depth) {
    for (int64_t line = 0; line < count; line++, from += stride, to += 2 * per_line) {
        for (int64_t pair = 0; pair < depth / 2; pair++) {
            to[2 * pair * per_pair] = from[2 * pair];
            to[2 * pair * per_pair + 1] = from[2 * pair + 1];
        }
        if (depth % 2) {
            to[(depth - 1) * per_pair] = from[depth - 1];
            to[(depth - 1) * per_pair + 1] = 0;
        }
    }
}

/* Copies `count` lines that lie side by side. A pair's place is line + pair · per_pair. */
INLINE void pair_across(int16_t *restrict to, int64_t per_pair, const int8_t *restrict from, int64_t stride,
                        int64_t count, int64_t depth) {
    static const int8_t zeros[BLOCK_ROWS];
    for (int64_t k = 0; k < depth; k += 2, from += 2 * stride, to += 2 * per_pair) {
        const int8_t *next = k + 1 < depth ? from + stride : zeros;
        for (int64_t line = 0; line < count; line++) {
            to[2 * line] = from[line];
            to[2 * line + 1] = next[line];
        }
    }
}

/* Computes one tile, and writes its first `rows` rows to `sums` or adds them. */
INLINE void multiply_tile(const int16_t *a, int64_t per_line, int64_t per_pair, const int16_t *b, int64_t pairs,
                          int32_t *sums, int64_t width, int64_t rows, int adds) {
    __m256i tile[TILE_ROWS][2] = {0};
    for (int64_t pair = 0; pair < pairs; pair++, a += 2 * per_pair, b += 2 * TILE_COLUMNS) {
        __m256i left = _mm256_loadu_si256((const __m256i *)b), right = _mm256_loadu_si256((const __m256i *)b + 1);
        UNROLLED for (int r = 0; r < TILE_ROWS; r++) {
            __m256i of_a = _mm256_broadcastd_epi32(_mm_loadu_si32(a + 2 * r * per_line));
            tile[r][0] = _mm256_add_epi32(tile[r][0], _mm256_madd_epi16(of_a, left));
            tile[r][1] = _mm256_add_epi32(tile[r][1], _mm256_madd_epi16(of_a, right));
            __asm__("" : "+x"(tile[r][0]), "+x"(tile[r][1])); /* otherwise gcc multiplies ahead and lacks registers */
        }
    }
    UNROLLED for (int r = 0; r < TILE_ROWS; r++)
        UNROLLED for (int half = 0; half < 2; half++) {
            if (r >= rows) continue;
            __m256i *place = (__m256i *)(sums + r * width) + half;
            _mm256_storeu_si256(place, adds ? _mm256_add_epi32(tile[r][half], _mm256_loadu_si256(place)) : tile[r][half]);
        }
}

INLINE void multiply_block(const int16_t *a, int64_t per_line, int64_t per_pair, const int16_t *b, int64_t depth,
                           int32_t *sums, int64_t width, int64_t rows, int adds) {
    for (int64_t column = 0; column < width; column += TILE_COLUMNS)
        for (int64_t r = 0; r < rows; r += TILE_ROWS)
            multiply_tile(a + 2 * r * per_line, per_line, per_pair, b + column * DEPTH, (depth + 1) / 2,
                          sums + r * width + column, width, rows - r, adds);
}

/* sums [rows, width] = a [rows, inner] · b [inner, width]. Each of a and b may be stored transposed. `panels` has
   width · DEPTH values. */
void multiply(const int8_t *a, const int8_t *b, int32_t *sums, int16_t *panels, int64_t rows, int64_t inner, int64_t width,
              int64_t a_is_transposed, int64_t b_is_transposed, int64_t threads) {
#pragma omp parallel num_threads(threads)
    {
        int16_t block[BLOCK_ROWS * DEPTH];
        memset(block, 0, sizeof block); /* the last tile may read more rows than there are */
        for (int64_t k = 0; k < inner; k += DEPTH) {
            const int64_t depth = MIN(DEPTH, inner - k);
#pragma omp for
            for (int64_t column = 0; column < width; column += TILE_COLUMNS) {
                int16_t *panel = panels + column * DEPTH;
                if (b_is_transposed) pair_along(panel, 1, TILE_COLUMNS, b + column * inner + k, inner, TILE_COLUMNS, depth);
                else pair_across(panel, TILE_COLUMNS, b + k * width + column, width, TILE_COLUMNS, depth);
            }
#pragma omp for schedule(dynamic)
            for (int64_t r = 0; r < rows; r += BLOCK_ROWS) {
                const int64_t count = MIN(BLOCK_ROWS, rows - r);
                if (a_is_transposed) {
                    pair_across(block, BLOCK_ROWS, a + k * rows + r, rows, count, depth);
                    multiply_block(block, 1, BLOCK_ROWS, panels, depth, sums + r * width, width, count, k > 0);
                } else {
                    pair_along(block, DEPTH / 2, 1, a + r * inner + k, inner, count, depth);
                    multiply_block(block, DEPTH / 2, 1, panels, depth, sums + r * width, width, count, k > 0);
                }
            }
        }
    }
}

#endif
