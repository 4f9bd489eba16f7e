/* Simulates a full disk, a slow disk, paused storage and a wall clock step, in processes that preload this library.
 *
 * HOLDFAST_CHAOS_PAGE names a file of 64-bit words that `holdfast chaos` writes (preload.py). Each call that a fault
 * affects is counted there, which confirms that the fault fired.
 *
 * It needs glibc. It misses mmap, C's stdio, waits that have already begun, and paths that reach the paused folder
 * through a symbolic link. The script's own files are affected too. */
#undef _FORTIFY_SOURCE
#define _GNU_SOURCE
#include <dirent.h>
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <linux/futex.h>
#include <pthread.h>
#include <semaphore.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

enum { HITS, DISK_FULL, DISK_DELAY_US, CLOCK_OFFSET_S, STORAGE_PAUSED, WORDS };
static int64_t no_faults[WORDS];
static volatile int64_t *page = no_faults;
static dev_t shared_memory;
static char storage[PATH_MAX];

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
    const char *folder = getenv("HOLDFAST_CHAOS_STORAGE");
    if (folder) snprintf(storage, sizeof storage, "%s/", folder);
}

/* Waits while the storage is paused, if `name` in the folder `fd` is on it. An empty name means `fd` itself. Symbolic
 * links and ".." in a name are not followed. */
static void await_storage(int fd, const char *name) {
    if (!page[STORAGE_PAUSED] || !storage[0] || !name) return;
    char link[32] = "/proc/self/cwd", path[2 * PATH_MAX];
    ssize_t length = 0;
    int error = errno;
    if (name[0] != '/') {
        if (fd != AT_FDCWD) snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
        length = readlinkat(AT_FDCWD, link, path, PATH_MAX);
        errno = error;
        if (length < 0) return;
        if (length > 1) path[length++] = '/';
        while (!strncmp(name, "./", 2)) name += 2;
    }
    snprintf(path + length, sizeof path - length, "%s/", name);
    if (strncmp(path, storage, strlen(storage))) return;
    page[HITS]++;
    while (page[STORAGE_PAUSED]) usleep(100000);
    errno = error;
}

/* These functions take at most six integers or pointers, which are passed on as they are. Their own names in C keep
 * them apart from the declarations in the headers, which differ between releases of glibc. */
#define ON_STORAGE(name, fd, path) \
    long paused_##name(long, long, long, long, long, long) __asm__(#name); \
    long paused_##name(long a, long b, long c, long d, long e, long f) { \
        static long (*next)(long, ...); \
        if (!next) next = dlsym(RTLD_NEXT, #name); \
        await_storage(fd, (const char *)path); \
        return next ? next(a, b, c, d, e, f) : (errno = ENOSYS, -1); \
    }
#define BY_PATH(name) ON_STORAGE(name, AT_FDCWD, a)
#define BY_FOLDER(name) ON_STORAGE(name, a, b)
#define BY_DESCRIPTOR(name) ON_STORAGE(name, a, "")

BY_PATH(open) BY_PATH(open64) BY_PATH(fopen) BY_PATH(fopen64) BY_PATH(opendir) BY_PATH(access) BY_PATH(readlink)
BY_PATH(stat) BY_PATH(stat64) BY_PATH(lstat) BY_PATH(lstat64) BY_PATH(statvfs64) BY_PATH(chdir) BY_PATH(chmod)
BY_PATH(mkdir) BY_PATH(rmdir) BY_PATH(unlink) BY_PATH(rename) BY_PATH(link) BY_PATH(truncate64)
BY_PATH(execv) BY_PATH(execve)
BY_FOLDER(openat) BY_FOLDER(openat64) BY_FOLDER(fstatat64) BY_FOLDER(statx) BY_FOLDER(mkdirat) BY_FOLDER(unlinkat)
BY_FOLDER(renameat) BY_FOLDER(renameat2) BY_FOLDER(linkat) BY_FOLDER(utimensat)
BY_DESCRIPTOR(read) BY_DESCRIPTOR(readv) BY_DESCRIPTOR(pread) BY_DESCRIPTOR(pread64) BY_DESCRIPTOR(preadv64v2)
BY_DESCRIPTOR(fstat) BY_DESCRIPTOR(fstat64) BY_DESCRIPTOR(ftruncate64) BY_DESCRIPTOR(flock) BY_DESCRIPTOR(close)
ON_STORAGE(symlink, AT_FDCWD, b) ON_STORAGE(readdir64, dirfd((DIR *)a), "")
/* A program that was built for a glibc before 2.33 calls these instead of stat. */
ON_STORAGE(__xstat64, AT_FDCWD, b) ON_STORAGE(__lxstat64, AT_FDCWD, b) ON_STORAGE(__fxstat64, b, "")
ON_STORAGE(__fxstatat64, b, c)

/* Sleeps to simulate a slow disk, and returns whether the disk is full. Skips the standard streams and memory-backed
 * files (a memfd has no links). */
static int disk_refuses(int fd) {
    struct stat file;
    await_storage(fd, "");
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
