/* Blocks one kind of file operation in a store. Loaded into the server with LD_PRELOAD.
 *
 * The file BLOCKER_SWITCH contains a kind and a pattern for paths, such as `sync *.jnl`. While it
 * exists, such calls wait. The first of them creates the file BLOCKER_HIT. */

#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <fnmatch.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

#define REAL(name) ((__typeof__(&name))dlsym(RTLD_NEXT, #name))

/* Returns whether the switch names this call. `path` is NULL for a call that takes a descriptor. */
static int is_blocked(const char *kind, int file, const char *path) {
    char rule[256] = {0}, link[64], target[4096] = {0};
    int rules = syscall(SYS_openat, AT_FDCWD, getenv("BLOCKER_SWITCH"), O_RDONLY | O_CLOEXEC);
    if (rules < 0) return 0;
    syscall(SYS_read, rules, rule, sizeof rule - 1);
    close(rules);

    size_t length = strlen(kind);
    if (strncmp(rule, kind, length) || rule[length] != ' ') return 0;
    if (!path) {
        snprintf(link, sizeof link, "/proc/self/fd/%d", file);
        if (readlink(link, target, sizeof target - 1) < 0) return 0;
        path = target;
    }
    return fnmatch(rule + length + 1, path, 0) == 0;
}

static void block(const char *kind, int file, const char *path) {
    while (is_blocked(kind, file, path)) {
        close(syscall(SYS_openat, AT_FDCWD, getenv("BLOCKER_HIT"), O_WRONLY | O_CREAT | O_CLOEXEC, 0600));
        usleep(10 * 1000);
    }
}

int open64(const char *path, int flags, ...) {
    va_list arguments;
    va_start(arguments, flags);
    int mode = va_arg(arguments, int);
    va_end(arguments);

    block("open", -1, path);
    return syscall(SYS_openat, AT_FDCWD, path, flags, mode);
}

ssize_t pread64(int file, void *bytes, size_t count, off64_t offset) {
    block("read", file, NULL);
    return syscall(SYS_pread64, file, bytes, count, offset);
}

ssize_t write(int file, const void *bytes, size_t count) {
    block("write", file, NULL);
    return syscall(SYS_write, file, bytes, count);
}

int fsync(int file) {
    block("sync", file, NULL);
    return syscall(SYS_fsync, file);
}

int fdatasync(int file) {
    block("sync", file, NULL);
    return syscall(SYS_fdatasync, file);
}

int rename(const char *from, const char *to) {
    block("rename", -1, to);
    return REAL(rename)(from, to);
}

int unlinkat(int directory, const char *path, int flags) {
    block("remove", directory, NULL);
    return syscall(SYS_unlinkat, directory, path, flags);
}
