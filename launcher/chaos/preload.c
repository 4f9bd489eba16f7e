/* Simulates a full disk, a slow disk and a wall clock step, only in processes that preload this library.
 *
 * HOLDFAST_CHAOS_PAGE names a file of 64-bit words that `holdfast chaos` writes (preload.py). Each call that a fault
 * affects is counted there, which confirms that the fault fired. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <linux/futex.h>
#include <pthread.h>
#include <semaphore.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

enum { HITS, DISK_FULL, DISK_DELAY_US, CLOCK_OFFSET_S, WORDS };
static int64_t no_faults[WORDS];
static volatile int64_t *page = no_faults;
static dev_t shared_memory;

#define NEXT(name) static __typeof__(name) *next; if (!next) next = dlsym(RTLD_NEXT, #name)

__attribute__((constructor)) static void map_page(void) {
    const char *path = getenv("HOLDFAST_CHAOS_PAGE");
    int fd = path ? open(path, O_RDWR | O_CLOEXEC) : -1;
    if (fd < 0) return;
    void *mapped = mmap(NULL, sizeof no_faults, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    close(fd);
    if (mapped != MAP_FAILED) page = mapped;
    struct stat file;
    if (!stat("/dev/shm", &file)) shared_memory = file.st_dev;
}

/* Sleeps to simulate a slow disk, and returns whether the disk is full. Skips the standard streams and memory-backed
 * files (a memfd has no links). */
static int disk_refuses(int fd) {
    struct stat file;
    if (!(page[DISK_FULL] || page[DISK_DELAY_US]) || fd <= 2 || fstat(fd, &file)) return 0;
    if (!S_ISREG(file.st_mode) || !file.st_nlink || file.st_dev == shared_memory) return 0;
    page[HITS]++;
    usleep(page[DISK_DELAY_US]);
    return page[DISK_FULL] != 0;
}

#define ON_DISK(type, name, parameters, arguments) \
    type name parameters { NEXT(name); return disk_refuses(fd) ? (errno = ENOSPC, -1) : next arguments; }

ON_DISK(ssize_t, write, (int fd, const void *data, size_t n), (fd, data, n))
ON_DISK(ssize_t, pwrite, (int fd, const void *data, size_t n, off_t at), (fd, data, n, at))
ON_DISK(ssize_t, pwrite64, (int fd, const void *data, size_t n, off64_t at), (fd, data, n, at))
ON_DISK(ssize_t, writev, (int fd, const struct iovec *parts, int n), (fd, parts, n))
ON_DISK(ssize_t, pwritev64, (int fd, const struct iovec *parts, int n, off64_t at), (fd, parts, n, at))
ON_DISK(ssize_t, pwritev64v2, (int fd, const struct iovec *parts, int n, off64_t at, int how), (fd, parts, n, at, how))
ON_DISK(int, fsync, (int fd), (fd))
ON_DISK(int, fdatasync, (int fd), (fd))

static int64_t clock_offset(void) {
    int64_t offset = page[CLOCK_OFFSET_S];
    if (offset) page[HITS]++;
    return offset;
}

int clock_gettime(clockid_t clock, struct timespec *now) {
    NEXT(clock_gettime);
    int failed = next(clock, now);
    if (!failed && (clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE)) now->tv_sec += clock_offset();
    return failed;
}

int gettimeofday(struct timeval *restrict now, void *restrict zone) {
    NEXT(gettimeofday);
    int failed = next(now, zone);
    if (!failed) now->tv_sec += clock_offset();
    return failed;
}

time_t time(time_t *out) {
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    return out ? (*out = now.tv_sec) : now.tv_sec;
}

/* The kernel's clock has not moved, so the offset is subtracted from wall clock deadlines. A condition variable does
 * not expose its clock; a deadline beyond 30 years is assumed to be wall clock time, not monotonic time. */
static struct timespec for_kernel(const struct timespec *deadline) {
    struct timespec moved = *deadline;
    if (moved.tv_sec > 1000000000 && moved.tv_sec < INT64_MAX / 2) moved.tv_sec -= page[CLOCK_OFFSET_S];
    return moved;
}

int pthread_cond_timedwait(pthread_cond_t *condition, pthread_mutex_t *mutex, const struct timespec *deadline) {
    static __typeof__(pthread_cond_timedwait) *next;
    if (!next) next = dlvsym(RTLD_NEXT, "pthread_cond_timedwait", "GLIBC_2.3.2"); /* x86-64 also has an older version */
    if (!next) next = dlsym(RTLD_NEXT, "pthread_cond_timedwait");
    struct timespec moved = for_kernel(deadline);
    return next(condition, mutex, &moved);
}

int sem_timedwait(sem_t *semaphore, const struct timespec *deadline) {
    NEXT(sem_timedwait);
    struct timespec moved = for_kernel(deadline);
    return next(semaphore, &moved);
}

/* Abseil, which gRPC uses, calls futex directly. */
long syscall(long number, ...) {
    NEXT(syscall);
    long given[6];
    struct timespec moved;
    va_list list;
    va_start(list, number);
    for (int i = 0; i < 6; i++) given[i] = va_arg(list, long);
    va_end(list);
    if (number == SYS_futex && (given[1] & FUTEX_CLOCK_REALTIME) && given[3]) {
        moved = for_kernel((const struct timespec *)given[3]);
        given[3] = (long)&moved;
    }
    return next(number, given[0], given[1], given[2], given[3], given[4], given[5]);
}
