/* Branch counters for tools/fuzz.py. GCC calls __sanitizer_cov_trace_pc at every branch, and libFuzzer, if loaded,
   reads the counters. `tools/compile.py --counted` includes this file in each module. */

#if __GNUC__ < 12
#error "--counted requires GCC 12 or later: older versions and Clang would instrument the counter function itself"
#endif

#include <stdint.h>

#define UNCOUNTED __attribute__((no_sanitize_coverage, visibility("hidden")))
enum { SLOTS_BITS = 10, SLOTS = 1 << SLOTS_BITS };

static uint8_t holdfast_counters[SLOTS];
static uintptr_t holdfast_pc_table[SLOTS][2]; /* PC table required by libFuzzer: address and flags */

void __sanitizer_cov_8bit_counters_init(uint8_t *first, uint8_t *end) __attribute__((weak));
void __sanitizer_cov_pcs_init(const uintptr_t *first, const uintptr_t *end) __attribute__((weak));

UNCOUNTED void __sanitizer_cov_trace_pc(void) {
    uint32_t offset = (uint32_t)((uintptr_t)__builtin_return_address(0) - (uintptr_t)holdfast_counters);
    holdfast_counters[(offset * 2654435769u) >> (32 - SLOTS_BITS)]++;
}

__attribute__((constructor, no_sanitize_coverage)) static void holdfast_register_counters(void) {
    if (!__sanitizer_cov_8bit_counters_init || !__sanitizer_cov_pcs_init)
        return;
    for (int slot = 0; slot < SLOTS; slot++)
        holdfast_pc_table[slot][0] = (uintptr_t)&holdfast_counters[slot];
    __sanitizer_cov_8bit_counters_init(holdfast_counters, holdfast_counters + SLOTS);
    __sanitizer_cov_pcs_init(holdfast_pc_table[0], holdfast_pc_table[SLOTS]);
}
