/* Preloaded into a node: a wall clock that can be set, and a disk whose syncs can fail, be slow or hang.

   The runner controls them through a shared page: words[0] is added to the wall clock, in nanoseconds;
   words[1] says which syncs fail with EIO: 1 all of them, 2 only those of LMDB's file; words[2] is the latency
   of each sync, in milliseconds. System calls are made directly, so nothing here depends on what else is
   loaded. */

#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <semaphore.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

enum { CLOCK_OFFSET, FAILING_SYNCS, SYNC_LATENCY, WORDS };
enum { NONE, ALL, STATE };

static const int64_t no_faults[WORDS];
static const volatile int64_t *words = no_faults;

[[gnu::constructor]] static void attach() {
  const char *path = getenv("FAULT_SHIM_PAGE");
  int file = path ? open(path, O_RDONLY | O_CLOEXEC) : -1;
  if (file < 0) return;
  void *page = mmap(nullptr, sizeof no_faults, PROT_READ, MAP_SHARED, file, 0);
  if (page != MAP_FAILED) words = page;
  close(file);
}

/* --- the clock --- */

constexpr int64_t NS_PER_S = 1'000'000'000;

int clock_gettime(clockid_t clock, struct timespec *now) {
  if (syscall(SYS_clock_gettime, clock, now)) return -1;
  if (clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE) {
    int64_t total = now->tv_sec * NS_PER_S + now->tv_nsec + words[CLOCK_OFFSET];
    now->tv_sec = total / NS_PER_S;
    now->tv_nsec = total % NS_PER_S;
  }
  return 0;
}

int gettimeofday(struct timeval *restrict now, [[maybe_unused]] void *restrict zone) {
  struct timespec precise;
  if (clock_gettime(CLOCK_REALTIME, &precise)) return -1;
  now->tv_sec = precise.tv_sec;
  now->tv_usec = precise.tv_nsec / 1000;
  return 0;
}

time_t time(time_t *out) {
  struct timespec precise;
  clock_gettime(CLOCK_REALTIME, &precise);
  if (out) *out = precise.tv_sec;
  return precise.tv_sec;
}

/* Some builds of Python time their locks with this. The kernel would compare the deadline with the real clock, so
   it is checked here instead. As in the kernel, a wait takes longer if the clock is set back meanwhile. */
int sem_timedwait(sem_t *restrict semaphore, const struct timespec *restrict deadline) {
  constexpr int64_t STEP_NS = NS_PER_S / 10;
  while (true) {
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    int64_t left_ns = (deadline->tv_sec - now.tv_sec) * NS_PER_S + deadline->tv_nsec - now.tv_nsec;
    clock_gettime(CLOCK_MONOTONIC, &now);
    int64_t end_ns = now.tv_sec * NS_PER_S + now.tv_nsec + (left_ns < 0 ? 0 : left_ns < STEP_NS ? left_ns : STEP_NS);
    const struct timespec end = {end_ns / NS_PER_S, end_ns % NS_PER_S};
    if (sem_clockwait(semaphore, CLOCK_MONOTONIC, &end) == 0) return 0;
    if (errno != ETIMEDOUT || left_ns <= STEP_NS) return -1;
  }
}

/* --- the disk --- */

static int io_error() {
  errno = EIO;
  return -1;
}

static bool fails(int file) {
  char link[32], path[4096];
  if (words[FAILING_SYNCS] != STATE) return words[FAILING_SYNCS] == ALL;
  snprintf(link, sizeof link, "/proc/self/fd/%d", file);
  ssize_t length = readlink(link, path, sizeof path - 1);
  if (length < 0) return false;
  path[length] = 0;
  return strstr(path, "/data.mdb") != nullptr;
}

/* The latency is read again after each step, so that a hung sync returns when the disk recovers. */
static void stall() {
  constexpr int STEP_MS = 10;
  const struct timespec step = {.tv_nsec = STEP_MS * 1'000'000};
  for (int64_t waited_ms = 0; waited_ms < words[SYNC_LATENCY]; waited_ms += STEP_MS)
    syscall(SYS_nanosleep, &step, nullptr);
}

static int sync_file(long call, int file) {
  stall();
  return fails(file) ? io_error() : (int)syscall(call, file);
}

int fsync(int file) { return sync_file(SYS_fsync, file); }

int fdatasync(int file) { return sync_file(SYS_fdatasync, file); }
