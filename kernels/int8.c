/* The operations of kernels/int8.py for x86 CPUs with AVX2. That file does the same in torch.

   Rounding and rescaling read each array once, where torch needs a pass for each operation. The matmul is for
   CPUs without AVX512-VNNI, on which torch's own is 25 times slower than fp32. It widens the values to 16 bits, because
   AVX2's instruction for 8 bits saturates. Widths are multiples of 64, or of 16 in the matmul. All arrays are contiguous.
   The last section is a matmul in floats, which shares the code that loads 16-bit values. */

#if !defined(__x86_64__)
int has_avx2(void) { return 0; }
#else

/* Rename this when a function's arguments change, so that a library from an older checkout is not used. */
int has_avx2(void) { return __builtin_cpu_supports("avx2") && __builtin_cpu_supports("fma"); }

#pragma GCC target("avx2,fma,f16c") /* every CPU with the first two has the third */
#include <immintrin.h>
#include <stdint.h>

#define INLINE static inline __attribute__((always_inline))
#define UNROLLED _Pragma("GCC unroll 8")
#define MIN(a, b) ((a) < (b) ? (a) : (b))

/* These must equal the constants in kernels/int8.py. */
enum { BLOCK = 64 };
enum { FP32, FP16, BF16 };
static const float LARGEST = 127.0f;
static const float MIN_PEAK = 1e-30f;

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

INLINE __m128i load_16_bytes(const void *from) { return _mm_loadu_si128(from); }

/* Eight values of an array, in fp32. */
INLINE __m256 load(const void *x, int64_t at, int64_t dtype) {
    if (dtype == FP32) return _mm256_loadu_ps((const float *)x + at);
    __m128i bits = load_16_bytes((const uint16_t *)x + at);
    return dtype == FP16 ? _mm256_cvtph_ps(bits) : (__m256)_mm256_slli_epi32(_mm256_cvtepu16_epi32(bits), 16);
}

/* Rounds each row of x [rows, width], after it is multiplied by `factors` [width], or rotated if they are NULL. */
void round_rows(const void *x, const float *factors, int8_t *values, float *scales, int64_t rows, int64_t width,
                int64_t dtype, int64_t threads) {
#pragma omp parallel for num_threads(threads) schedule(guided)
    for (int64_t r = 0; r < rows; r++) {
        __m256 row[width / 8];
        __m256 peak = _mm256_set1_ps(MIN_PEAK);
        for (int64_t at = 0; at < width; at += BLOCK) {
            __m256 v[8];
            UNROLLED for (int i = 0; i < 8; i++) v[i] = load(x, r * width + at + 8 * i, dtype);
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
void round_columns(const void *x, const float *factors, int8_t *values, float *scales, int64_t rows, int64_t width,
                   int64_t dtype, int64_t threads) {
    const int64_t share = (width / BLOCK + threads - 1) / threads * BLOCK;
#pragma omp parallel for num_threads(threads)
    for (int64_t first = 0; first < width; first += share) {
        const int64_t count = MIN(share, width - first) / 8;
        __m256 peaks[count], inverses[count];
        for (int64_t i = 0; i < count; i++) peaks[i] = _mm256_set1_ps(MIN_PEAK);
        for (int64_t r = 0; r < rows; r++)
            for (int64_t i = 0; i < count; i++)
                peaks[i] = larger(peaks[i], load(x, r * width + first + 8 * i, dtype) * factors[r]);
        for (int64_t i = 0; i < count; i++) {
            _mm256_storeu_ps(scales + first + 8 * i, peaks[i] / LARGEST);
            inverses[i] = 1.0f / (peaks[i] / LARGEST);
        }
        for (int64_t r = 0; r < rows; r++)
            for (int64_t i = 0; i < count; i += 4) {
                const int64_t at = r * width + first + 8 * i;
                __m256 v[4];
                UNROLLED for (int j = 0; j < 4; j++) v[j] = load(x, at + 8 * j, dtype) * factors[r] * inverses[i + j];
                store_int8(values + at, v[0], v[1], v[2], v[3]);
            }
    }
}

/* Writes eight values, each rounded to the nearest one of `dtype`. */
INLINE void store(void *out, int64_t at, int64_t dtype, __m256 x) {
    if (dtype == FP32) return _mm256_storeu_ps((float *)out + at, x);
    __m128i *to = (__m128i *)((uint16_t *)out + at);
    if (dtype == FP16) return _mm_storeu_si128(to, _mm256_cvtps_ph(x, _MM_FROUND_TO_NEAREST_INT));
    __m256i is_odd = _mm256_srli_epi32((__m256i)x, 16) & _mm256_set1_epi32(1);
    __m256i bits = _mm256_add_epi32((__m256i)x, _mm256_add_epi32(is_odd, _mm256_set1_epi32(0x7FFF)));
    bits = _mm256_srli_epi32(bits | (__m256i)_mm256_cmp_ps(x, x, _CMP_UNORD_Q), 16); /* NaN stays NaN */
    _mm_storeu_si128(to, _mm_packus_epi32(_mm256_castsi256_si128(bits), _mm256_extracti128_si256(bits, 1)));
}

/* Turns int32 sums [rows, width] into floats. They are multiplied by the scale of their row. Then they are multiplied by
   the scale of their column, or rotated if `column_scales` is NULL. Unless it is NULL, `addend` is added before the
   result is rounded. It has the dtype of `out`. */
void rescale(const int32_t *sums, const float *row_scales, const float *column_scales, const void *addend, void *out,
             int64_t rows, int64_t width, int64_t dtype, int64_t threads) {
#pragma omp parallel for num_threads(threads)
    for (int64_t r = 0; r < rows; r++)
        for (int64_t at = 0; at < width; at += BLOCK) {
            const int64_t first = r * width + at;
            __m256 v[8];
            UNROLLED for (int i = 0; i < 8; i++)
                v[i] = _mm256_cvtepi32_ps(_mm256_loadu_si256((const __m256i *)(sums + first) + i)) * row_scales[r];
            if (column_scales) {
                UNROLLED for (int i = 0; i < 8; i++) v[i] *= _mm256_loadu_ps(column_scales + at + 8 * i);
            } else {
                rotate(v);
            }
            if (addend) {
                UNROLLED for (int i = 0; i < 8; i++) v[i] += load(addend, first + 8 * i, dtype);
            }
            UNROLLED for (int i = 0; i < 8; i++) store(out, first + 8 * i, dtype, v[i]);
        }
}

/* ---- the matmul

   It has the usual blocks (Goto and van de Geijn 2008). A tile of sums stays in registers, DEPTH rows of a panel of B
   in the L1 cache, and BLOCK_ROWS rows of A in the L2 cache. Both are first copied as pairs of 16-bit values that are
   neighbours in the inner dimension. One instruction multiplies eight such pairs, and adds the two products of each.

   A task computes one block of the result, and makes its own copies. So threads never wait for each other. */

enum { TILE_ROWS = 6, TILE_COLUMNS = 16, BLOCK_ROWS = 192, BLOCK_COLUMNS = 256, DEPTH = 512 };
enum { PANEL_DEPTH = DEPTH + 2 }; /* with a power of two, all panels would compete for the same cache sets */

/* Copies `count` rows of A. A pair's place is row · DEPTH / 2 + pair. */
INLINE void copy_block(int16_t *restrict to, const int8_t *restrict from, int64_t stride, int64_t count, int64_t depth) {
    for (int64_t r = 0; r < count; r++, from += stride, to += DEPTH)
        for (int64_t k = 0; k < depth; k++) to[k] = from[k];
}

/* The same for an A that is stored transposed. A pair's place is row + pair · BLOCK_ROWS. */
INLINE void copy_transposed_block(int16_t *restrict to, const int8_t *restrict from, int64_t stride, int64_t count,
                                  int64_t depth) {
    for (int64_t k = 0; k < depth; k += 2, from += 2 * stride, to += 2 * BLOCK_ROWS) {
        const int8_t *next = k + 1 < depth ? from + stride : from;
        for (int64_t r = 0; r < count; r++) {
            to[2 * r] = from[r];
            to[2 * r + 1] = next[r];
        }
    }
}

/* Copies `width` columns of B into panels. In a panel, a pair's place is column + pair · TILE_COLUMNS. */
INLINE void copy_panels(int16_t *panels, const int8_t *b, int64_t stride, int64_t width, int64_t depth) {
    for (int64_t k = 0; k < depth; k += 2, b += 2 * stride)
        for (int64_t column = 0; column < width; column += TILE_COLUMNS) {
            __builtin_prefetch(b + 8 * stride + column);
            __builtin_prefetch(b + 9 * stride + column);
            __m128i first = load_16_bytes(b + column);
            __m128i second = k + 1 < depth ? load_16_bytes(b + stride + column) : _mm_setzero_si128();
            __m256i *to = (__m256i *)(panels + column * PANEL_DEPTH) + k;
            to[0] = _mm256_cvtepi8_epi16(_mm_unpacklo_epi8(first, second));
            to[1] = _mm256_cvtepi8_epi16(_mm_unpackhi_epi8(first, second));
        }
}

/* The same for a B that is stored transposed. Interleaving three times transposes 8 × 8 pairs. */
INLINE void copy_transposed_panels(int16_t *panels, const int8_t *b, int64_t stride, int64_t width, int64_t depth) {
    for (int64_t column = 0; column < width; column += 8)
        for (int64_t k = 0; k < depth; k += 16) {
            /* Weights come from RAM. Four iterations together prefetch one cache line of each of the next 8 columns. */
            const int8_t *ahead = b + (column + 8 + k / 8 % 8) * stride + k / 64 * 64;
            __builtin_prefetch(ahead);
            __builtin_prefetch(ahead + stride);
            __m128i v[4][8];
            UNROLLED for (int i = 0; i < 8; i++) v[0][i] = load_16_bytes(b + (column + i) * stride + k);
            UNROLLED for (int step = 0; step < 3; step++)
                UNROLLED for (int i = 0; i < 4; i++) {
                    v[step + 1][2 * i] = _mm_unpacklo_epi16(v[step][i], v[step][i + 4]);
                    v[step + 1][2 * i + 1] = _mm_unpackhi_epi16(v[step][i], v[step][i + 4]);
                }
            const int64_t in_panel = column % TILE_COLUMNS;
            __m256i *to = (__m256i *)(panels + (column - in_panel) * PANEL_DEPTH + 2 * in_panel) + k;
            UNROLLED for (int i = 0; i < 8; i++) to[2 * i] = _mm256_cvtepi8_epi16(v[3][i]);
        }
}

/* With sums of the type __m256i, gcc copies most of them to another register in each iteration. */
typedef int32_t Int32x8 __attribute__((vector_size(32)));

/* Computes one tile, and writes its first `rows` rows to `sums` or adds them. */
INLINE void multiply_tile(const int16_t *a, int64_t per_row, int64_t per_pair, const int16_t *b, int64_t pairs,
                          int32_t *sums, int64_t width, int64_t rows, int adds) {
    Int32x8 tile[TILE_ROWS][2] = {0};
#pragma GCC unroll 4
    for (int64_t pair = 0; pair < pairs; pair++, a += 2 * per_pair, b += 2 * TILE_COLUMNS) {
        __m256i left = _mm256_loadu_si256((const __m256i *)b), right = _mm256_loadu_si256((const __m256i *)b + 1);
        UNROLLED for (int r = 0; r < TILE_ROWS; r++) {
            __m256i of_a = _mm256_broadcastd_epi32(_mm_loadu_si32(a + 2 * r * per_row));
            tile[r][0] += (Int32x8)_mm256_madd_epi16(of_a, left);
            tile[r][1] += (Int32x8)_mm256_madd_epi16(of_a, right);
            __asm__("" : "+x"(tile[r][0]), "+x"(tile[r][1])); /* otherwise gcc multiplies ahead and lacks registers */
        }
    }
    UNROLLED for (int r = 0; r < TILE_ROWS; r++)
        UNROLLED for (int half = 0; half < 2; half++) {
            if (r >= rows) continue;
            __m256i *place = (__m256i *)(sums + r * width) + half;
            if (adds) tile[r][half] += (Int32x8)_mm256_loadu_si256(place);
            _mm256_storeu_si256(place, (__m256i)tile[r][half]);
        }
}

INLINE void multiply_block(const int16_t *a, int64_t per_row, int64_t per_pair, const int16_t *b, int64_t depth,
                           int32_t *sums, int64_t width, int64_t rows, int64_t columns, int adds) {
    for (int64_t column = 0; column < columns; column += TILE_COLUMNS)
        for (int64_t r = 0; r < rows; r += TILE_ROWS)
            multiply_tile(a + 2 * r * per_row, per_row, per_pair, b + column * PANEL_DEPTH, (depth + 1) / 2,
                          sums + r * width + column, width, rows - r, adds);
}

/* sums [rows, width] = a [rows, inner] · b [inner, width]. Each of a and b may be stored transposed; if b is, `inner` is a
   multiple of 16. A task computes `task_rows` ≤ BLOCK_ROWS rows of `task_columns` ≤ BLOCK_COLUMNS columns. */
void multiply(const int8_t *a, const int8_t *b, int32_t *sums, int64_t rows, int64_t inner, int64_t width,
              int64_t a_is_transposed, int64_t b_is_transposed, int64_t task_rows, int64_t task_columns, int64_t threads) {
#pragma omp parallel for num_threads(threads) collapse(2) schedule(dynamic)
    for (int64_t left = 0; left < width; left += task_columns)
        for (int64_t top = 0; top < rows; top += task_rows) {
            /* Values of `block` beyond the edge of A are multiplied by zero, or their sums are not stored. */
            _Alignas(64) int16_t block[BLOCK_ROWS * DEPTH], panels[BLOCK_COLUMNS * PANEL_DEPTH];
            const int64_t count = MIN(task_rows, rows - top), columns = MIN(task_columns, width - left);
            int32_t *corner = sums + top * width + left;
            for (int64_t k = 0; k < inner; k += DEPTH) {
                const int64_t depth = MIN(DEPTH, inner - k);
                if (b_is_transposed) copy_transposed_panels(panels, b + left * inner + k, inner, columns, depth);
                else copy_panels(panels, b + k * width + left, width, columns, depth);
                if (a_is_transposed) {
                    copy_transposed_block(block, a + k * rows + top, rows, count, depth);
                    multiply_block(block, 1, BLOCK_ROWS, panels, depth, corner, width, count, columns, k > 0);
                } else {
                    copy_block(block, a + top * inner + k, inner, count, depth);
                    multiply_block(block, DEPTH / 2, 1, panels, depth, corner, width, count, columns, k > 0);
                }
            }
        }
}

/* ---- the matmul of a few rows with 16-bit weights (`few_rows_linear` in kernels/float_matmul.py)

   Weights are converted to fp32 in registers, so they pass through memory only once. */

enum { INPUT_ROWS = 4, WEIGHT_ROWS = 3 };

/* The dot products of `rows` ≤ INPUT_ROWS rows of x with `columns` ≤ WEIGHT_ROWS rows of the weight. */
INLINE void dot_tile(const float *x, const uint16_t *weight, float *out, int64_t rows, int64_t inner, int64_t width,
                     int64_t columns, int64_t dtype) {
    __m256 tile[INPUT_ROWS][WEIGHT_ROWS] = {0};
    for (int64_t k = 0; k < inner; k += 8) {
        __m256 weights[WEIGHT_ROWS];
        UNROLLED for (int c = 0; c < WEIGHT_ROWS; c++) weights[c] = load(weight, MIN(c, columns - 1) * inner + k, dtype);
        __builtin_prefetch(weight + WEIGHT_ROWS * (inner + k));
        UNROLLED for (int r = 0; r < rows; r++) {
            __m256 of_x = _mm256_loadu_ps(x + r * inner + k);
            __asm__("" : "+x"(of_x)); /* otherwise gcc loads it again for each product */
            UNROLLED for (int c = 0; c < WEIGHT_ROWS; c++) tile[r][c] = _mm256_fmadd_ps(of_x, weights[c], tile[r][c]);
        }
    }
    UNROLLED for (int r = 0; r < rows; r++) {
        __m256 sums = _mm256_hadd_ps(_mm256_hadd_ps(tile[r][0], tile[r][1]), _mm256_hadd_ps(tile[r][2], tile[r][2]));
        UNROLLED for (int c = 0; c < WEIGHT_ROWS; c++)
            if (c < columns) out[r * width + c] = sums[c] + sums[4 + c];
    }
}

/* `dot_tile` for all rows of x. Each call has a constant number of rows, so that its sums stay in registers. */
INLINE void dot_tiles(const float *x, const uint16_t *weight, float *out, int64_t rows, int64_t inner, int64_t width,
                      int64_t columns, int64_t dtype) {
    for (; rows > 0; rows -= INPUT_ROWS, x += INPUT_ROWS * inner, out += INPUT_ROWS * width)
        UNROLLED for (int count = 1; count <= INPUT_ROWS; count++)
            if (count == MIN(rows, INPUT_ROWS)) dot_tile(x, weight, out, count, inner, width, columns, dtype);
}

/* out [rows, width] = x [rows, inner] · weight [width, inner]ᵀ. `inner` is a multiple of 8. */
void multiply_few_rows(const float *x, const uint16_t *weight, float *out, int64_t rows, int64_t inner, int64_t width,
                       int64_t dtype, int64_t threads) {
#pragma omp parallel for num_threads(threads) schedule(guided, 16)
    for (int64_t left = 0; left < width; left += WEIGHT_ROWS) {
        const int64_t columns = MIN(WEIGHT_ROWS, width - left);
        if (dtype == BF16) dot_tiles(x, weight + left * inner, out + left, rows, inner, width, columns, BF16);
        else dot_tiles(x, weight + left * inner, out + left, rows, inner, width, columns, FP16);
    }
}

#endif
