/* Makes Lua hash every byte of a string. build.rs passes this file as LUA_USER_H.
 *
 * Lua 5.1 interns all strings, and samples at most 32 bytes of each for its hash. Strings that
 * differ only in other bytes, such as documents with an ID, collide and take quadratic time.
 */

#ifdef lstring_c

#include <stdint.h>
#include <string.h>

/* Up to this length the hash is that of Redis, so `pairs` visits keys in the same order. */
#define BYTEWISE_LEN_MAX 256

static uint64_t mix_word(uint64_t state, const char *bytes) {
  uint64_t word;
  memcpy(&word, bytes, sizeof word);
  state = (state ^ word) * UINT64_C(0x9e3779b97f4a7c15);
  return state ^ state >> 32;
}

/* Returns the distance between the bytes that Lua's loop is to hash. A long string is hashed here,
 * 8 bytes at a time, and that loop then has nothing to do. */
static size_t begin_hash(const char *bytes, size_t len, unsigned int *hash) {
  uint64_t state = len;
  if (len <= BYTEWISE_LEN_MAX) return 1;
  for (size_t at = 0; at + 8 <= len; at += 8) state = mix_word(state, bytes + at);
  state = mix_word(state, bytes + len - 8);
  /* One more round carries the last bytes into the low bits, which select the bucket. */
  *hash = (unsigned int)mix_word(state, bytes);
  return len + 1;
}

/* Lua has no option for that distance. luaS_newlstr(L, str, l) declares it as `step` after its hash
 * `h`, and reads it twice. These macros replace the three occurrences; a fourth is an error. */
#define step STEP_EXPANDED(__COUNTER__)
#define STEP_EXPANDED(occurrence) STEP_PASTED(occurrence)
#define STEP_PASTED(occurrence) STEP_##occurrence
#define STEP_0 distance = begin_hash(str, l, &h), unused_distance
#define STEP_1 distance
#define STEP_2 distance

#endif
